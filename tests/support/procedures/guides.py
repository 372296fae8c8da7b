"""Takes the files and commands of a procedure from the docs, so that a test runs what an operator reads."""

from __future__ import annotations

import re
import textwrap

from attrs import frozen

from tests.support.trees import ROOT

PYTHON_GUIDES = tuple(
    f"docs/guides/{name}.md" for name in ("python", "order-by-key", "python-jobs", "python-patterns", "testing")
)
"""The guides whose Python programs the tests run."""

_BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.DOTALL | re.MULTILINE)
_STEP = re.compile(r"^\d+\. .*\n(?:(?: +.*)?\n)*", re.MULTILINE)


@frozen
class Passage:
    """A section of a page, or one step of it, as Markdown."""

    text: str

    def blocks(self, language: str = "sh") -> list[str]:
        """Return the content of each code block in this language."""
        return [textwrap.dedent(text) for _, found, text in _BLOCK.findall(self.text) if found == language]

    def block(self, language: str = "sh") -> str:
        """Return the content of the only code block in this language."""
        found = self.blocks(language)
        assert len(found) == 1, f"expected one {language} block, but found {len(found)} in:\n{self.text}"
        return found[0]

    def prompted(self) -> str:
        """Return the commands that follow a `$` prompt, without their output."""
        return "".join(re.findall(r"(?m)^\$ (.*\n)", self.text))

    def steps(self) -> list[Passage]:
        """Return the items of the numbered lists."""
        return [Passage(text) for text in _STEP.findall(self.text)]

    def inline(self, start: str) -> str:
        """Return the first code span outside the blocks that begins with `start`."""
        spans = (" ".join(span.split()) for span in re.findall(r"`([^`]+)`", _BLOCK.sub("", self.text)))
        found = next((span for span in spans if span.startswith(start)), None)
        assert found is not None, f"no code span begins with {start!r} in:\n{self.text}"
        return found


def section(page: str, heading: str) -> Passage:
    """Return the text from a heading to the next one, of any level. `page` is a path below docs/."""
    parts = re.split(r"^##+ (.*)\n", (ROOT / "docs" / page).read_text(encoding="utf-8"), flags=re.MULTILINE)
    sections = dict(zip(parts[1::2], parts[2::2], strict=True))
    assert heading in sections, f"docs/{page} has no heading {heading!r}"
    return Passage(sections[heading])
