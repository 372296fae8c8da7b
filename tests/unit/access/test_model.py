"""Which rule decides a request, and which users and rules are valid."""

from __future__ import annotations

from itertools import permutations

import pytest

from quorate.access.model import RULES_PER_USER_MAX, Action, Kind, Resource, Rule, User, action_names, parse_actions
from quorate.access.plain_acl import rules_of_account
from tests.support.control_plane import rule


def allows(
    rules: tuple[Rule, ...], action: Action, name: str, kind: Kind = Kind.TOPIC, host: str = "192.0.2.1"
) -> bool:
    deciding = User("u", "secret", rules=rules).deciding_rule(action, kind, name, host)
    return deciding is not None and deciding.is_allowed


def test_the_most_specific_rule_decides_in_any_order() -> None:
    rules = (
        rule("*", "All"),
        rule("Topic:*", "Pub", is_allowed=False),
        rule("Topic:or*", "Pub"),
        rule("Topic:orders*", "Pub", is_allowed=False),
        rule("Topic:orders", "Pub"),
    )
    for order in permutations(rules):
        assert [allows(order, Action.PUB, name) for name in ("x", "org", "orders2", "orders")] == [False, True] * 2
        assert allows(order, Action.SUB, "x")
        assert allows(order, Action.PUB, "x", Kind.GROUP)


def test_deny_wins_a_tie() -> None:
    for order in permutations((rule("Topic:t", "Pub,Sub"), rule("Topic:t", "Pub", is_allowed=False))):
        assert (allows(order, Action.PUB, "t"), allows(order, Action.SUB, "t")) == (False, True)


def test_a_rule_covers_only_its_kind_name_and_actions() -> None:
    rules = (rule("Topic:t", "Pub"),)
    assert not any((allows(rules, Action.PUB, "t2"), allows(rules, Action.SUB, "t"), allows((), Action.PUB, "t")))
    assert not allows(rules, Action.PUB, "t", Kind.GROUP)


@pytest.mark.parametrize(
    ("host", "is_inside"), [("192.0.2.7", True), ("::ffff:192.0.2.7", True), ("192.0.3.7", False), ("::1", False)]
)
def test_sources_narrow_a_rule(host: str, is_inside: bool) -> None:
    assert allows((rule("Topic:t", "Pub", sources=("192.0.2.0/24",)),), Action.PUB, "t", host=host) == is_inside


def test_an_unreadable_address_matches_only_deny_rules() -> None:
    assert not rule("*", "All", sources=("0.0.0.0/0",)).applies_to("")
    assert rule("*", "All", is_allowed=False, sources=("192.0.2.1",)).applies_to("")


@pytest.mark.parametrize("text", ["", "orders", "Topic:", "Queue:a", "Topic:a*b", "Topic:**", "Topic:a b", "Topic:a\n"])
def test_an_invalid_resource_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="invalid resource"):
        Resource.parse(text)


def test_every_set_of_actions_survives_its_names() -> None:
    for actions in map(Action, range(1, Action.ALL.value + 1)):
        assert parse_actions(action_names(actions)) == actions


@pytest.mark.parametrize(
    ("name", "secret", "count"),
    [("", "s3cret", 0), ("a b", "s3cret", 0), ("a", "s3c", 0), ("a", "s3c" * 90, 0), ("a", "s3cret", 1)],
)
def test_an_invalid_user_is_rejected_without_quoting_its_secret(name: str, secret: str, count: int) -> None:
    with pytest.raises(ValueError, match="user") as raised:
        User(name, secret, rules=(rule("*", "Get"),) * count * (RULES_PER_USER_MAX + 1))
    assert "s3c" not in str(raised.value) + repr(User("a", "s3cret"))


PERMISSIONS = ("PUB", "SUB", "PUB|SUB", "DENY")


@pytest.mark.parametrize("default", [*PERMISSIONS, None])
def test_a_named_entry_of_an_account_replaces_the_default(default: str | None) -> None:
    for named in PERMISSIONS:
        at_once = rules_of_account(default, default, [f"n={named}"], [f"n={named}"])
        entries_first = rules_of_account(None, None, [f"n={named}"], [f"n={named}"])
        default_first = rules_of_account(default, default, None, None)
        for rules in (
            at_once,
            rules_of_account(default, default, None, None, entries_first),
            rules_of_account(None, None, [f"n={named}"], [f"n={named}"], default_first),
        ):
            assert rules == at_once == rules_of_account(None, None, None, None, rules)
            for kind in (Kind.TOPIC, Kind.GROUP):
                for action in Action.ALL:
                    assert allows(rules, action, "n", kind) == (action.name in named.split("|"))
                    assert allows(rules, action, "other", kind) == (action.name in (default or "").split("|"))


@pytest.mark.parametrize("entry", ["t", "t=", "=PUB", "t=GET", "t=PUB|DENY", "t*=PUB", "*=PUB"])
def test_an_invalid_entry_of_an_account_is_rejected(entry: str) -> None:
    with pytest.raises(ValueError, match="invalid"):
        rules_of_account(None, None, [entry], None)
