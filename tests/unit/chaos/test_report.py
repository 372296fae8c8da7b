"""Reports of live runs."""

from __future__ import annotations

import re

import pytest

from chaos.checkers.verdict import Verdict, Violation
from chaos.history import (
    Event,
    Evidence,
    FaultBegan,
    FaultEnded,
    FaultsBegin,
    NodeChanged,
    RoleSeen,
    RouteSeen,
    Sending,
    Sent,
)
from chaos.live.commands import _Progress
from chaos.report.page import Report, render
from chaos.report.recoveries import STAGES, Recoveries
from chaos.report.summary import measured
from chaos.report.timeline import Timeline

OUTAGE = (
    NodeChanged(0.1, "n0", "started", "n0 started"),
    RoleSeen(0.5, "n0", "leader", 1, True),
    RoleSeen(0.5, "n1", "follower", 1),
    Sending(1.0, "ann", 1, "orders"),
    Sent(1.1, "ann", 1, "done", 0, 0),
    FaultsBegin(1.5, "run"),
    FaultBegan(2.0, "kill", 0, ("n0",)),
    Evidence(2.0, "kill", 0, True, "n0's pid 7 is gone"),
    NodeChanged(2.1, "n0", "killed", "n0 killed"),
    Sending(2.2, "ann", 2, "orders"),
    RoleSeen(2.3, "n1", "pre_candidate", 1),
    RoleSeen(2.5, "n1", "leader", 2),
    RoleSeen(2.6, "n1", "leader", 2, True),
    RouteSeen(2.7, "ns0", "n1"),
    Sent(2.9, "ann", 2, "done", 0, 1),
    FaultEnded(4.0, "kill", 0),
)


def answer(at: float) -> Sent:
    return Sent(at, "ann", round(at * 10), "done", 0, round(at * 10))


def drawn() -> Timeline:
    timeline = Timeline()
    for event in OUTAGE:
        timeline.feed(event)
    timeline.finish()
    return timeline


def test_a_recovery_is_split_into_its_stages() -> None:
    (recovery,) = drawn().recoveries
    assert (recovery.fault, recovery.node, round(recovery.seconds, 3)) == ("kill", "n0", 1.8)
    stages = [round(recovery.stages[stage], 3) for stage in STAGES]
    assert stages == [0.3, 0.2, 0.1, 0.1, 0.2]


@pytest.mark.parametrize(
    ("events", "seconds"),
    [
        # A producer may be answered before anybody has seen the new leader.
        ((FaultBegan(2.0, "kill", 0, ("n0",)), answer(2.8), RoleSeen(3.0, "n1", "leader", 2, True), answer(3.1)), 0.9),
        # The node that was killed leads again.
        ((FaultBegan(2.0, "kill", 0, ("n0",)), RoleSeen(5.0, "n0", "leader", 2, True), answer(5.1)), 3.2),
        # It stood still, but not for long enough that another one was elected.
        ((FaultBegan(2.0, "pause", 0, ("n0",)), FaultEnded(2.6, "pause", 0), answer(2.7)), 0.8),
    ],
)
def test_an_outage_is_counted_whichever_node_leads_afterwards(events: tuple[Event, ...], seconds: float) -> None:
    recoveries = Recoveries()
    for event in (RoleSeen(0.5, "n0", "leader", 1, True), answer(1.9), *events):
        recoveries.feed(event)
    assert [round(recovery.seconds, 3) for recovery in recoveries.found] == [seconds]


def test_lanes_show_what_each_node_was() -> None:
    assert [(each.state, each.term) for each in drawn().nodes["n0"]] == [("starting", 0), ("leader", 1), ("down", 0)]
    assert [each.state for each in drawn().nodes["n1"]] == ["follower", "candidate", "leader"]


def test_the_page_is_one_file_without_scripts_and_text_stays_text() -> None:
    nasty = "<script>alert(1)</script>"
    verdict = Verdict("acked-durable", "broken", nasty, {}, (Violation(nasty, OUTAGE[3:5]),))
    report = Report(
        title=nasty, summary="S.", outcome="broken", sentence="1 lost", facts=nasty, repeat="x", verdicts=(verdict,)
    )
    page = render(report, drawn())
    assert "<script" not in page and "&lt;script&gt;" in page
    assert "http" not in page and "src=" not in page
    assert "An invariant was violated" in page and "n0&#x27;s pid 7 is gone" in page


def test_the_terminal_the_json_and_the_report_count_time_from_the_beginning_of_the_faults(capsys) -> None:
    progress = _Progress()
    for event in (NodeChanged(0.5, "n0", "leader", "n0 leads"), *OUTAGE):
        progress.show(event)
    lines = capsys.readouterr().out.splitlines()
    assert lines[:3] == ["         n0 leads", "   0.00  the faults begin", "   0.50  kill: n0's pid 7 is gone"]
    assert [fault["at"] for fault in measured(drawn())["faults"]] == [0.5]
    verdict = Verdict("service", "broken", "", {}, (Violation("", (FaultBegan(2.0, "kill", 0, ()),)),))
    report = Report(title="", summary="", outcome="broken", sentence="", facts="", repeat="", verdicts=(verdict,))
    page = render(report, drawn())
    assert re.findall(r"<td>([^<]*)</td><td>kill", page) == ["0.5 s", "0.5 s"]  # the recovery and the fault
    assert "0.500 s  FaultBegan(at=0.5," in page
    assert '<span style="left:26.316%">0 s</span>' in page  # 1.5, on an axis from 1.0 to 2.9
