"""The facts that a run gathers about an application from the brokers, and the line that ends the run."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.live import application
from chaos.live.commands import _print_result


@pytest.fixture
def admin():
    admin = AsyncMock()
    admin.topics.return_value = ["orders"]
    admin.group_lags.return_value = [SimpleNamespace(group="billing", topics=("orders",), dead_letters=1)]
    admin.reset_offsets.return_value = [SimpleNamespace(repeated=5)]
    return admin


@pytest.fixture
def billing(admin, monkeypatch):
    monkeypatch.setattr(application, "_variables", lambda _: {})
    scenario = Mock(programs=(), workload=Mock(kinds=["orders"]), application=Mock(groups=["billing"]))
    return application.Application(Mock(prefix="chaos-"), Mock(admin=admin), scenario, Mock(), "", "")


async def test_only_the_topics_of_the_workloads_are_ignored(admin, billing):
    admin.topics.return_value = ["chaos-orders", "chaos-invoices", "%RETRY%billing", "orders"]
    assert await billing._all_topics() == ["chaos-invoices", "orders"]


@pytest.mark.parametrize(("second", "outcome"), [("old", "valid"), ("new", "broken")])
async def test_a_replay_fails_only_for_a_message_that_was_no_dead_letter_before(admin, billing, second, outcome):
    first = SimpleNamespace(message_id="old")
    admin.dead_letters.side_effect = [[first], [], [first], [SimpleNamespace(message_id=second)], []]
    billing._state, billing._drain = AsyncMock(return_value=b"5 invoices"), AsyncMock(return_value=None)
    assert (await billing._replay("state", 1)).outcome == outcome


@pytest.mark.parametrize(("count", "says"), [(1, "1 outage of 0.50 s"), (2, "2 outages, the longest 0.50 s")])
def test_the_last_line_counts_the_outages(capsys, count, says):
    summary = {"scenario": "s", "programs": [], "outages": {"count": count, "max": 0.5}, "repeat": ""}
    _print_result(Mock(outcome=Mock(verdicts=(), outcome="valid", sentence="ok"), summary=summary), "", as_json=False)
    assert f"s: VALID  ok; {says}\n" in capsys.readouterr().out
