"""The window service: stores the progress of groups that consume in order by key.

Such a group pulls. The member that has a queue's lock opens the queue's window, continues from it, and commits it in
place of an offset. A commit is ignored once another member has opened the window, or anything else has changed the
group's offset, such as a reset. The member must then open the window again.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.consume.offsets import OffsetService, validate_queue
from broker.peer_versions import WINDOWS_SINCE, upgrade_problem
from broker.service import Callback, Caller, Done, ErrorCode, Failure
from broker.shares import user_of
from broker.state.machine import BrokerState
from broker.state.pop_batches import QueueKey
from quorate._limits import OWNER_TOKEN_CHARS, WINDOW_ROWS, WINDOWS
from quorate.remoting.names import validate_size
from quorate.remoting.windows import Outcome, Window

_CHANGING: Final = Failure(ErrorCode.UNAVAILABLE, "the group's offset in this queue is being changed: retry")


class WindowService:
    """Opens and commits windows. The caller must first confirm that this node is still the leader."""

    def __init__(self, state: BrokerState, offsets: OffsetService) -> None:
        self._state = state
        self._offsets = offsets
        self._table = state.tables.windows

    def complete_writer(self, key: QueueKey, prefix: str) -> str:
        """Return the current writer if it has `prefix`, or a new name, so that a late opening revives no writer."""
        row = self._table.committed(key)
        return row.writer if row and row.writer.startswith(prefix) else prefix + self._state.env.ids.salt(4).hex()

    def open(
        self,
        caller: Caller,
        key: QueueKey,
        client_id: str,
        writer: str,
        start: int,
        done: Callback[Window],
        reset_id: int | None = None,
    ) -> None:
        """Make `writer` the one that may commit a queue's window. A group without an offset begins at `start`."""
        state = self._state
        failure = self._validate(key, writer)
        if failure is None and not state.locks.is_holder(key, client_id):
            failure = Failure(ErrorCode.FAILED, "the client does not have the queue's lock")
        row, user = self._table.committed(key), user_of(caller.principal)
        if failure is None and row is None and user:
            self._table.counts.claim(key[0], user)
            if not self._table.counts.room(user, WINDOWS):
                failure = Failure(ErrorCode.NOT_SUPPORTED, f"this Raft group has its limit of {WINDOWS} windows")
        if failure is not None:
            done(failure)
            return
        if row is None:
            window = Window(self._start(caller, key, 0 if self._offsets.is_outdated(key, reset_id, start) else start))
        else:
            passed_ms = int(1000 * (state.env.clock.monotonic() - row.at))
            retries = [(offset, times, max(0, wait_ms - passed_ms)) for offset, times, wait_ms in row.window.retries]
            window = msgspec.structs.replace(row.window, retries=retries)
        self._offsets.resets.take(*key)  # the member starts at the new offset
        serial = row.serial if row is not None and row.writer == writer else 0
        self._log(caller, key, writer, serial, window, lambda failed: done(failed or window))

    def _start(self, caller: Caller, key: QueueKey, start: int) -> int:
        low, high = self._state.queues.offsets_of(*key[1:])
        offset = self._state.offsets.query(*key)
        if offset is None and self._state.holds.may_hold(key[1]):
            offset = self._state.holds.reserve_start(*key)
        elif offset is None:
            offset = low if self._offsets.recreated.is_lost(*key, caller) else start
        return max(low, offset) if offset <= high else self._offsets.resume_offset(*key, low, high)

    def commit(
        self,
        caller: Caller,
        key: QueueKey,
        writer: str,
        serial: int,
        window: Window,
        done: Callback[Outcome],
        reset_id: int | None = None,
    ) -> None:
        """Store a window and its offset, unless `writer` has already committed a later one."""
        # A late request may have opened the window for `writer` again after a reset.
        row = None if self._offsets.is_outdated(key, reset_id, window.end) else self._table.committed(key)
        if (failure := self._validate(key, writer)) is not None:
            done(failure)
        elif row is None or row.writer != writer or window.end > self._state.queues.max_offset(*key[1:]):
            done("ignored")
        elif serial <= row.serial:
            done("stored")
        elif window.offset < row.window.offset and not self._reserve(key, window.offset):
            done("ignored")
        elif failure := self._offsets.tasks.advance(caller, key, _finished_to(row.window, window)):
            done(failure)
        elif window.size - row.window.size > self._table.shares.room(user_of(caller.principal), WINDOW_ROWS):
            self._log(caller, key, writer, serial, Window(window.offset), lambda failed: done(failed or "offset only"))
        else:
            self._log(caller, key, writer, serial, window, lambda failed: done(failed or "stored"))

    def _reserve(self, key: QueueKey, offset: int) -> bool:
        """Keep the tasks from `offset` on for the group. Return False if it may not go back that far."""
        holds, (group, topic, queue_id) = self._state.holds, key
        return not holds.is_work_queue(topic) or holds.reserve(group, topic, {queue_id: offset})[queue_id] == offset

    def _validate(self, key: QueueKey, writer: str) -> Failure | None:
        """Check the request, and that no uncommitted entry changes the queue's window."""
        state, (group, topic, queue_id) = self._state, key
        if (problem := upgrade_problem(state.raft, WINDOWS_SINCE, "keep windows")) is not None:
            return Failure(ErrorCode.NOT_SUPPORTED, problem)
        if state.groups.get_pending(group) is None or state.groups.is_being_deleted(group):
            return Failure(ErrorCode.GROUP_NOT_FOUND, f"Group {group} not exist!")
        if state.topics.get_pending(topic) is None or state.topics.is_being_deleted(topic):
            return Failure(ErrorCode.TOPIC_NOT_FOUND, f"Topic {topic} not exist!")
        problem = validate_size("the writer", len(writer), OWNER_TOKEN_CHARS) or validate_queue(state, topic, queue_id)
        if problem is not None or not writer:
            return Failure(ErrorCode.INVALID_ARGUMENT, problem or "the writer must not be empty")
        return _CHANGING if state.offsets.has_unlogged(*key) or self._offsets.tasks.is_beginning(topic) else None

    def _log(self, caller: Caller, key: QueueKey, writer: str, serial: int, window: Window, done: Done) -> None:
        user = user_of(caller.principal)

        def logged(failure: Failure | None) -> None:
            self._table.shares.claim(key[0], user)
            self._table.counts.claim(key[0], user)
            done(failure)

        ops = [("offsets", [[*key, window.offset]]), ("window", *key, writer, serial, msgspec.to_builtins(window))]
        self._state.proposer.propose_ops(ops, logged)


def _finished_to(old: Window, new: Window) -> int:
    """Return the offset after the last message that is finished only in `new`, or 0 if there is none."""
    finished = (each + 1 for each in set(old.unfinished).difference(new.unfinished) if each < new.end)
    return new.end if new.end > old.end else max(finished, default=0)
