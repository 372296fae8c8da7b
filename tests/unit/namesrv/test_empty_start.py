"""A name server that started on an empty directory votes only for a candidate that has all its peers reported."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from namesrv.control_journal import ControlJournal
from namesrv.empty_start import REPORT, ElectionGuard, report_of
from tests.support.env import test_env
from tests.support.logs import RecordingLog


def guarded(folder: Path) -> tuple[ElectionGuard, ControlJournal, RecordingLog]:
    files, log = test_env(folder).files, RecordingLog()
    journal = ControlJournal(files, str(folder / "journal"), log)
    journal.add(b"", 1, 0)  # PySyncObj begins every journal with this entry
    (folder / "mark").touch()
    return ElectionGuard(files, str(folder / "mark"), journal, ["a", "b"], log), journal, log


def request(term: int, last_term: int, last_index: int) -> dict[str, Any]:
    return {"type": "request_vote", "term": term, "last_log_term": last_term, "last_log_index": last_index}


def test_the_first_election_waits_for_all_name_servers(tmp_path: Path) -> None:
    guard, journal, log = guarded(tmp_path)
    guard.admits("a", report_of(journal))
    assert not guard.admits("a", request(1, 0, 1)) and not guard.admits("a", {"type": "response_vote", "term": 1})
    assert log.lines[-1][1] == {"waits_for": ["b"]}
    guard.admits("b", report_of(journal))
    assert guard.admits("a", request(1, 0, 1)) and guard.admits("a", {"type": "response_vote", "term": 1})
    assert not (tmp_path / "mark").exists()
    journal._destroy()


def test_only_the_most_complete_journal_gets_the_vote_and_only_in_a_new_term(tmp_path: Path) -> None:
    guard, journal, _log = guarded(tmp_path)
    guard.admits("a", report_of(journal))
    guard.admits("b", {"type": REPORT, "current_term": 4, "last": (3, 9)})
    assert not guard.admits("a", request(7, 0, 1))
    assert not guard.admits("a", {"type": "response_vote", "term": 7})
    assert not guard.admits("b", request(4, 3, 9))
    assert guard.admits("b", request(5, 3, 9))
    assert guard.admits("b", {"type": "append_entries"}) and (tmp_path / "mark").exists()
    journal.setCurrentTerm(5, "b")
    journal.add(b"", 10, 5)
    assert guard.admits("a", {"type": "response_vote", "term": 6}) and not (tmp_path / "mark").exists()
    journal._destroy()
