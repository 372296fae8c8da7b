"""The verdicts on a user's application, and how the report shows its programs."""

from __future__ import annotations

from types import SimpleNamespace
from xml.etree import ElementTree

import pytest
import trio

from chaos.checkers import application
from chaos.checkers.application import Recovery, Unfinished
from chaos.checkers.verdict import Verdict
from chaos.history import GroupSeen, Judging, ProgramChanged, Sending, Sent
from chaos.live.application import patient_check
from chaos.report.page import Report, render
from chaos.report.summary import junit
from chaos.report.timeline import SLICES_MAX, ProgramLog, Timeline


def row(**figures):
    drained = {"group": "billing", "expired": 0, "lag": 0, "age_ms": None, "members": 1, "topics": ("orders",)}
    return SimpleNamespace(**(drained | figures))


@pytest.mark.parametrize(
    ("rows", "further", "outcome", "says"),
    [
        ([row()], 5, "valid", "all 9 messages are finished or dead, after 2 retries"),
        ([row()], 0, "unknown", "after the faults, no program sent a message"),
        (
            [row(), row(group="mail", topics=("mails",))],
            5,
            "unknown",
            "no message was sent to the topics of group mail",
        ),
        ([row(lag=3, age_ms=7000, members=0)], 5, "broken", "no members, and 3 of its messages wait, the oldest for 7"),
        ([row(expired=2)], 5, "broken", "2 messages expired"),
        ([row(lag=None)], 5, "unknown", "do not know the progress of group billing"),
        ([row(topics=())], 5, "unknown", "do not know the progress of group billing"),
        ([], 5, "unknown", "do not know the progress of group billing"),
    ],
)
def test_only_known_progress_after_the_faults_counts_as_finished(rows, further, outcome, says):
    idle = application.idle_in(rows, {"orders": 3, "mails": 1}, {"orders": 3 + further, "mails": 1})
    verdict = application.finished(application.unfinished_in(["billing"], rows) or idle, 9, 2)
    assert verdict.outcome == outcome and says in verdict.sentence


def test_a_retry_that_is_not_due_is_no_failure_and_no_pass():
    assert application.finished(Unfinished("a retry is not due"), 9, 1).outcome == "unknown"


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


@pytest.mark.parametrize(
    ("facts", "says"),
    [
        ({"initial": b"0"}, "same as before the load"),
        ({"omitted": [("g", "charges")]}, "charges could not be replayed"),
    ],
)
def test_an_unchanged_state_proves_nothing_about_handlers_that_did_not_run(facts, says):
    verdict = application.idempotent(b"0", b"0", 7, **facts)
    assert verdict.outcome == "unknown" and says in verdict.sentence
    assert application.idempotent(b"0", b"1", 7, **facts).outcome == "broken"
    assert application.idempotent(b"1", b"1", 7, initial=b"0").outcome == "valid"


@pytest.mark.parametrize(
    ("result_at", "outcome", "seconds"),
    [
        (lambda now: (int(now < 5), "lost"), "valid", 6),
        (lambda now: (int(now < 30), f"{30 - now} lost"), "valid", 30),
        (lambda now: (1, "lost"), "broken", 10),
        (lambda now: (1, f"lost at {now}"), "broken", 90),
        (lambda now: (127, "not found"), "unknown", 0),
    ],
)
async def test_a_failing_check_is_repeated_while_its_output_changes(autojump_clock, result_at, outcome, seconds):
    async def check():
        return application.checked(*result_at(trio.current_time()))

    verdict = await patient_check(check, SimpleNamespace(monotonic=trio.current_time, sleep=trio.sleep), 90)
    assert (verdict.outcome, trio.current_time()) == (outcome, seconds)


@pytest.mark.parametrize(("outcome", "tags"), [("valid", []), ("broken", ["failure"]), ("unknown", ["error"])])
def test_junit_has_the_outcome_of_the_run_even_if_all_checkers_pass(outcome, tags):
    suite = ElementTree.fromstring(junit("s", Verdict("outcome", outcome, "why"), [Verdict("a", "valid", "")], 1))
    assert [each.tag for each in suite.iterfind("testcase/*")] == tags
    assert int(suite.get("failures")) + int(suite.get("errors")) == len(tags) and suite.get("skipped") == "0"


def test_junit_escapes_what_xml_forbids():
    suite = ElementTree.fromstring(junit("s", Verdict("outcome", "broken", "\uffff\x00\ud800\xe9"), [], 1))
    assert suite.find("testcase/failure").get("message") == "\\uffff\\u0000\\ud800\xe9"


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
