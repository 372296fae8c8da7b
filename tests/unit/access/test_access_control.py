"""Access decisions, authentication and the audit log, without a broker."""

from __future__ import annotations

import itertools
import random
from pathlib import Path
from typing import Any

import pytest
import trio

from quorate.access import audit, control
from quorate.access.audit import AuditLog
from quorate.access.authentication import NO_KEY, authenticate, identify
from quorate.access.config import AccessMode
from quorate.access.control import BAD_SIGNATURE, AccessControl, LocalUsers, Principal
from quorate.access.model import Action, Kind, Resource, Rule, User, deciding_rule
from quorate.access.table import AccessTable
from quorate.remoting.command import Command
from quorate.remoting.signature import sign
from quorate.runtime.logs import get_logger
from tests.support.env import test_env

HOST = "10.0.0.5"
ALICE, ROOT, NOBODY = Principal("alice", HOST), Principal("root", HOST), Principal("", HOST)


def rule(resource: str, actions: Action = Action.PUB, **settings: Any) -> Rule:
    return Rule(Resource.parse(resource), actions, **settings)


def table(*rules: Rule, **settings: Any) -> AccessTable:
    users = User("alice", "alice-secret", rules=rules, **settings), User("root", "root-secret", is_super=True)
    return AccessTable("id", 1, {user.name: user for user in users})


def access_of(folder: Path, *rules: Rule, mode: AccessMode = AccessMode.ENFORCE) -> AccessControl:
    access = AccessControl(mode, AuditLog(test_env(folder).clock, get_logger("test")))
    access.set_table(table(*rules))
    return access


def may_send(access: AccessControl, topic: str, principal: Principal = ALICE) -> bool:
    return access.denial(principal, Action.PUB, Kind.TOPIC, topic) is None


def request_of(name: str, secret: str) -> Command:
    request = Command(code=26, opaque=1)
    sign(request, name, secret)
    return request


async def test_nothing_is_allowed_without_a_rule(tmp_path: Path) -> None:
    access = access_of(tmp_path, rule("Topic:orders", Action.SUB), rule("Group:other"))
    assert access.check(ALICE, Action.PUB, Kind.TOPIC, "orders") == (
        "User:alice has no permission to access Topic:orders from 10.0.0.5, no matched policies."
    )
    assert access.check(ALICE, Action.SUB | Action.GET, Kind.TOPIC, "orders") is None
    assert not may_send(access, "other") and not may_send(access, "orders", NOBODY)
    assert may_send(access, "orders", ROOT)


async def test_the_most_specific_rule_decides_and_deny_wins_a_tie(tmp_path: Path) -> None:
    rules = [
        rule("*"), rule("Topic:a*", is_allowed=False), rule("Topic:ab*"), rule("Topic:abc", is_allowed=False),
        rule("Topic:tie"), rule("Topic:tie", Action.ALL, is_allowed=False),
    ]  # fmt: skip
    for ordered in (rules, rules[::-1]):
        access = access_of(tmp_path, *ordered)
        assert [name for name in ("x", "a", "ab", "abc", "abcd", "tie") if may_send(access, name)] == [
            "x",
            "ab",
            "abcd",
        ]
        assert "the decision is deny" in (access.denial(ALICE, Action.PUB, Kind.TOPIC, "tie") or "")


async def test_decisions_depend_on_the_address_and_follow_changes(tmp_path: Path) -> None:
    access = access_of(tmp_path, rule("Topic:orders", sources=("10.0.0.0/24",)))
    versions: list[int] = []
    access.on_changed.append(lambda: versions.append(access.version))
    assert may_send(access, "orders") and not may_send(access, "orders", Principal("alice", "10.0.1.5"))
    access.set_table(table())
    assert not may_send(access, "orders") and versions == [2]


async def test_disabled_and_blocked_users_have_no_rights(tmp_path: Path) -> None:
    access = access_of(tmp_path)
    access.set_table(table(rule("*"), is_enabled=False))
    access.set_local(LocalUsers(blocked=frozenset({"root"})))
    assert not may_send(access, "orders") and not may_send(access, "orders", ROOT)
    assert access.check_super(ROOT, "stop") is not None
    assert identify(access, request_of("root", "root-secret"), HOST) == "User:root is disabled."


async def test_cached_decisions_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "DECISIONS_MAX", 3)
    access = access_of(tmp_path, rule("*"))
    assert all(may_send(access, name) for name in (*"abcdefg", "x" * 1000))
    assert [key[-1] for key in access._decisions] == ["g"]


async def test_decisions_by_pattern_equal_those_of_all_rules(tmp_path: Path) -> None:
    rng = random.Random(1)
    names = ["".join(letters) for size in range(1, 4) for letters in itertools.product("ab", repeat=size)]
    resources = ["*", *(f"{kind}:{name}{star}" for kind in ("Topic", "Group") for name in names for star in ("", "*"))]
    for _ in range(100):
        rules = [
            Rule(Resource.parse(each), rng.choice((Action.PUB, Action.SUB, Action.ALL)), rng.random() < 0.6)
            for each in rng.choices(resources, k=12)
        ]
        access = access_of(tmp_path, *rules)
        for name, kind in itertools.product(rng.sample([*names, "", "a*", "abab"], 17), (Kind.TOPIC, Kind.GROUP)):
            expected = deciding_rule(rules, Action.PUB, kind, name, ALICE.host)
            assert (access.denial(ALICE, Action.PUB, kind, name) is None) == bool(expected and expected.is_allowed)


async def test_only_a_right_signature_identifies_a_user(tmp_path: Path) -> None:
    access = access_of(tmp_path)
    signer = ALICE._replace(key_id=User("alice", "alice-secret").key_id)
    assert authenticate(access, request_of("alice", "alice-secret"), HOST) == signer
    assert authenticate(access, Command(code=26, opaque=1), HOST) == NO_KEY
    for name, secret in (("alice", "root-secret"), ("unknown", "alice-secret"), ("unknown", "")):
        assert authenticate(access, request_of(name, secret), HOST) == BAD_SIGNATURE
    assert access.audit.by_client == {("", HOST): 1, ("alice", HOST): 1, ("unknown", HOST): 2}
    access.set_local(LocalUsers({"alice": User("alice", "from-the-file")}))
    assert identify(access, request_of("alice", "alice-secret"), HOST) == BAD_SIGNATURE


async def test_audit_mode_rejects_only_what_needs_an_administrator_already(tmp_path: Path) -> None:
    access = access_of(tmp_path, mode=AccessMode.AUDIT)
    assert authenticate(access, request_of("root", "wrong-secret"), HOST) == NOBODY
    for principal in (NOBODY, ALICE):
        assert access.check(principal, Action.PUB, Kind.TOPIC, "orders") is None
        assert access.check_super(principal, "back up") is None
        assert access.check_super(principal, "manage users", also_in_audit=True) is not None
    assert access.audit.totals == {"would_reject": 3, "rejected": 2}


async def test_nothing_is_checked_with_access_control_off(tmp_path: Path) -> None:
    access = access_of(tmp_path, mode=AccessMode.OFF)
    assert access.check(NOBODY, Action.PUB, Kind.TOPIC, "orders") is None
    assert access.check_super(NOBODY, "back up") is None and not access.audit.totals


async def test_a_flood_of_rejections_is_counted_but_hides_no_change(tmp_path: Path) -> None:
    log = access_of(tmp_path).audit
    for number in range(audit.CLIENTS_MAX + 10):
        log.record("rejected", "alice", f"host-{number}", "x" * 1000)
    log.record("changed", "root", HOST, "deleted a topic")
    assert (log.totals["rejected"], len(log.by_client)) == (audit.CLIENTS_MAX + 10, audit.CLIENTS_MAX)
    assert [event.outcome for event in log.recent] == ["rejected"] * audit.LINES_PER_WINDOW["rejected"] + ["changed"]
    assert len(log.recent[0].detail) == audit.TEXT_LENGTH_MAX


async def test_a_repeated_rejection_is_logged_once_per_window(tmp_path: Path) -> None:
    log = access_of(tmp_path).audit
    for _ in range(2):
        for _ in range(3):
            log.record("rejected", "alice", HOST, "no right")
        await trio.sleep(audit.WINDOW_S)
    assert (len(log.recent), log.by_client) == (2, {("alice", HOST): 6})
