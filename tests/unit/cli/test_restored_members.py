"""A backup whose log names its members goes to nodes of the same names, wherever these are now."""

from __future__ import annotations

import pytest

from dledger.core.membership import Members
from quorate.cli.backup import _check_members
from quorate.cli.exits import Failure
from quorate.cluster.config import default_text, parse


def test_the_members_of_a_backup_may_be_at_other_addresses() -> None:
    config = parse(default_text(), "built-in default")
    names = tuple(sorted(founder.name for founder in config.group("broker-a").founders))
    _check_members(config, "broker-a", Members(names, (), dict.fromkeys(names, ("10.1.2.3", 10_915))))
    with pytest.raises(Failure, match="its log names n7, n8"):
        _check_members(config, "broker-a", Members(("n7", "n8"), ()))
