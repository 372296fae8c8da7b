"""A guide serves one task, and leaves rare cases to a reference page."""

from tests.support.trees import ROOT

GUIDE_WORDS = 2_700


def test_no_guide_is_too_long():
    guides = sorted((ROOT / "docs" / "guides").glob("*.md"))
    words = {guide.name: len(guide.read_text(encoding="utf-8").split()) for guide in guides}
    assert words, "there are no guides"
    too_long = {name: count for name, count in words.items() if count > GUIDE_WORDS}
    assert not too_long, "split the guide by task, or move its rare cases to docs/reference/"
