"""The verdicts on a user's application, and how the report shows its programs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from chaos.checkers import application
from chaos.checkers.application import Recovery, Unfinished
from chaos.history import GroupSeen, Judging, ProgramChanged, Sending, Sent
from chaos.report.page import Report, render
from chaos.report.timeline import SLICES_MAX, ProgramLog, Timeline


def row(**figures):
    drained = {"group": "billing", "expired": 0, "lag": 0, "age_ms": None, "members": 1, "topics": ("orders",)}
    return SimpleNamespace(**(drained | figures))


@pytest.mark.parametrize(
    ("rows", "during_faults", "outcome", "says"),
    [
        ([row()], 5, "valid", "all 9 messages are finished or dead, after 2 retries"),
        ([row()], 0, "unknown", "no messages during the faults"),
        ([row(lag=3, age_ms=7000, members=0)], 5, "broken", "no members, and 3 of its messages wait, the oldest for 7"),
        ([row(expired=2)], 5, "broken", "2 messages expired"),
        ([row(lag=None)], 5, "unknown", "do not know the progress of group billing"),
        ([row(topics=())], 5, "unknown", "do not know the progress of group billing"),
        ([], 5, "unknown", "do not know the progress of group billing"),
    ],
)
def test_only_known_progress_under_faults_counts_as_finished(rows, during_faults, outcome, says):
    verdict = application.finished(application.unfinished_in(["billing"], rows), 9, during_faults, 2)
    assert verdict.outcome == outcome and says in verdict.sentence


def test_a_retry_that_is_not_due_is_no_failure_and_no_pass():
    assert application.finished(Unfinished("a retry is not due"), 9, 5, 1).outcome == "unknown"


@pytest.mark.parametrize(
    ("ages", "limit", "outcome"),
    [([], 5, "unknown"), ([1, 5, 2], 5, "valid"), ([1, 6, 2], 5, "broken"), ([99], None, "valid")],
)
def test_the_longest_wait_decides_the_recovery(ages, limit, outcome):
    recovery = Recovery(limit)
    for at, age in enumerate(ages):
        recovery.feed(GroupSeen(at, "billing", 1, age))
    assert recovery.finish().outcome == outcome


def test_dead_letters_show_their_exceptions_as_text():
    letter = SimpleNamespace(group="g", message_id="A", error_type="KeyError", error_text="\x1b[2J", body=b"a\nb")
    assert application.dead_letters(1, 1, [letter]).outcome == "valid"
    verdict = application.dead_letters(1, 0, [letter])
    assert verdict.outcome == "broken" and verdict.sentence.endswith("KeyError: \\u001b[2J")
    assert verdict.violations[0].detail == "g, A: KeyError: \\u001b[2J; body a\\nb"


@pytest.mark.parametrize(("code", "outcome"), [(0, "valid"), (1, "broken"), (127, "unknown"), (None, "unknown")])
def test_a_check_that_did_not_run_is_inconclusive(code, outcome):
    verdict = application.checked(code, "first\nlast")
    assert verdict.outcome == outcome and verdict.sentence.endswith(": last")


@pytest.mark.parametrize(
    ("before", "after", "outcome", "says"),
    [
        (b"a\nb\n", b"a\nb\n", "valid", "left the state of 2 lines unchanged"),
        (b"\n", b"\n", "unknown", "printed nothing"),
        (b"a\nb|1\n", b"a\nb|2\n", "broken", 'line 2 was "b|1", and is now "b|2"'),
        (b"", b"\xff\x1b\n", "broken", 'line 1 was absent, and is now "\ufffd\\u001b"'),
        (b"a\nb\n", b"a\n", "broken", 'line 2 was "b", and is now absent'),
        (b"x" * 900 + b"1", b"x" * 900 + b"2", "broken", 'xx1", and is now "...xx'),
    ],
)
def test_a_replay_must_leave_the_state_unchanged(before, after, outcome, says):
    verdict = application.idempotent(before, after, 7)
    assert verdict.outcome == outcome and says in verdict.sentence


def test_a_handler_that_fails_on_a_repeat_is_not_idempotent():
    assert application.idempotent(b"a", b"a", 7, failed=7).outcome == "broken"


def test_a_program_that_cannot_start_makes_the_run_inconclusive():
    log = ProgramLog("worker", 3, "worker.log", "sh: pyton: not found")
    assert application.programs_ran([log], None).sentence.endswith("were restarted (worker: 3)")
    verdict = application.programs_ran([log], log)
    assert verdict.outcome == "unknown" and verdict.sentence.endswith("pyton: not found")


def test_the_report_shows_programs_their_logs_and_the_difference_as_text():
    timeline = Timeline()
    for event in (
        Sending(1.0, "ann", 1, "orders"),
        ProgramChanged(1.0, "worker", "up", ""),
        ProgramChanged(2.0, "worker", "down", ""),
        *(GroupSeen(2.0, "billing", 77 * (number == 3), 0.0) for number in range(5 * SLICES_MAX)),
        Judging(2.5, "application", "the replay begins"),
        Sent(3.0, "ann", 1, "done"),
    ):
        timeline.feed(event)
    timeline.finish()
    timeline.logs = [ProgramLog("worker", 0, "worker.log", "<script>")]
    verdicts = [application.idempotent(b"<b>1", b"<b>2", 1)]
    report = Report(title="", summary="", outcome="broken", sentence="", facts="", repeat="", verdicts=verdicts)
    page = render(report, timeline)
    assert "<script" not in page and "<b>" not in page
    for text in ("&lt;script&gt;", "-&lt;b&gt;1\n+&lt;b&gt;2", 'title="worker: down"', ">77<", "At 2.5 s, the replay"):
        assert text in page
    assert len(timeline.lags["billing"]) <= 2 * SLICES_MAX
