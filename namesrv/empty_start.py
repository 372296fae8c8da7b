"""Keeps a name server that started on an empty directory from voting as if it had forgotten nothing.

Such a name server may have acknowledged entries and cast votes on its previous volume. With `quorate serve --auto`, it
therefore takes no part in elections until every peer has reported how far its journal reaches. From then on, it
supports only a candidate that has all of that, in a later term. At the first start of a cluster all reports are empty,
so the first election takes place once all name servers are up.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from namesrv.control_journal import ControlJournal
from quorate.runtime.env import Files
from quorate.runtime.logs import Logger

REPORT: Final = "journal_end"
"""The type of the message that name servers exchange on each new connection. Releases before 0.3.0 ignore it."""
MARK_FILE: Final = "control.recovering"
"""This file exists from a start on an empty directory until the journal has caught up."""


def report_of(journal: ControlJournal) -> dict[str, Any]:
    """Return the message that tells a peer this name server's term and last entry."""
    return {"type": REPORT, "current_term": journal.getCurrentTerm(), "last": _last_of(journal)}


def _last_of(journal: ControlJournal) -> tuple[int, int]:
    """Return (term, index) of the journal's last entry."""
    _command, index, term = journal[-1]
    return term, index


class ElectionGuard:
    """Filters the election messages that a recovering name server receives. Only PySyncObj's thread uses it."""

    def __init__(
        self, files: Files, mark_path: str, journal: ControlJournal, peers: Iterable[str], log: Logger
    ) -> None:
        """`peers` are the addresses of the other name servers."""
        self._files = files
        self._mark_path = mark_path
        self._journal = journal
        self._log = log
        self._unheard = set(peers)
        self._term = 0
        self._last = (0, 0)
        """The highest term, and the most recent last entry, that the peers have reported."""
        self._is_marked = True
        self._log_wait()

    def _log_wait(self) -> None:
        self._log.warning(
            "this name server started on an empty directory, and does not vote until it has heard from all others",
            waits_for=sorted(self._unheard),
        )

    def admits(self, peer: str, message: Mapping[str, Any]) -> bool:
        """Take note of a message from the name server at the address `peer`, and return whether Raft may see it."""
        kind = message["type"]
        if kind == REPORT and peer in self._unheard:
            # One report is enough, because whatever this name server forgot happened before it started.
            self._unheard.remove(peer)
            self._term = max(self._term, message["current_term"])
            self._last = max(self._last, tuple(message["last"]))
            if self._unheard:
                self._log_wait()
        if self._is_marked and self._is_complete(self._journal.getCurrentTerm() + 1, _last_of(self._journal)):
            self._unmark()
        if kind == "request_vote":
            return self._is_complete(message["term"], (message["last_log_term"], message["last_log_index"]))
        if kind == "response_vote":  # it would be added to this name server's vote for itself
            return self._is_complete(message["term"], _last_of(self._journal))
        return True

    def _is_complete(self, term: int, last: tuple[int, int]) -> bool:
        """Return whether a candidate with this term and last entry is ahead of everything that the peers reported."""
        return not self._unheard and term > self._term and last >= self._last

    def _unmark(self) -> None:
        if not self._journal.sync():
            return
        self._is_marked = False
        try:
            self._files.unlink(self._mark_path)
        except OSError as error:  # the next start then waits for all peers again, which is safe
            self._log.warning("cannot remove a file", path=self._mark_path, reason=error.strerror)
        self._log.info("this name server has caught up, and votes")
