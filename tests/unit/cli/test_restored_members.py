"""A backup whose log names its members goes to nodes of the same names, wherever these are now."""

from __future__ import annotations

import pytest

from dledger.core.membership import Members
from quorate.cli.exits import Failure
from quorate.cli.restoring import _nodes_to_restore
from quorate.cluster.config import default_text, parse

FIVE = ("n0", "n1", "n2", "n3", "n4")
GROWN = default_text() + "".join(
    f'[[group.node]]\nname = "n{k}"\nlisten = "127.0.0.1:109{k + 1}1"\npeer = "127.0.0.1:109{k + 1}5"\njoin = true\n'
    for k in (3, 4)
)
WITHOUT_N0 = GROWN.replace('name = "n0"', 'name = "n0"\nremoved = true')


def restored(text: str, members: Members | None) -> tuple[str, ...]:
    return tuple(_nodes_to_restore(parse(text, "cluster.toml").groups[0], members))


def test_the_members_of_a_backup_may_be_at_other_addresses() -> None:
    names = FIVE[:3]
    assert restored(default_text(), Members(names, (), dict.fromkeys(names, ("10.1.2.3", 10_915)))) == names


def test_the_file_of_a_group_whose_members_changed() -> None:
    assert restored(GROWN, Members(FIVE, ())) == FIVE
    assert restored(GROWN, Members(FIVE[:3], ("n3",))) == FIVE[:4]
    assert restored(WITHOUT_N0, Members(FIVE[1:], ())) == FIVE[1:]
    assert restored(GROWN, None) == FIVE[:3]


@pytest.mark.parametrize(
    ("text", "members", "says"),
    [
        (default_text(), Members(("n7", "n8"), ()), "lacks n7, n8"),
        (WITHOUT_N0, None, "lacks n0"),
        (GROWN, Members(FIVE[1:], ()), "set removed = true for n0"),
    ],
    ids=["other nodes", "removed after the backup", "removed in the log only"],
)
def test_a_file_that_does_not_fit_the_backup(text: str, members: Members | None, says: str) -> None:
    with pytest.raises(Failure, match=says):
        restored(text, members)
