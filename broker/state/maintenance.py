"""Periodic maintenance of a node: commits consumer offsets, flushes index files and takes checkpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from broker.errors import TRANSIENT_ERRNOS
from broker.state.key_repair import repair_keys, shrink_keys
from broker.state.offsets import DELTA_LIMIT
from dledger.wake_up import WakeUp
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

FILTER_PAUSE_S = 30.0
"""Delay before a filter of the key index is built again after its file could not be written, as on a full disk."""


class Maintenance:
    """A background task that commits buffered consumer offsets, flushes index files and takes checkpoints.

    By default it commits offsets every 200 ms and flushes every second. It must run whenever the Raft group runs.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._buffered = WakeUp()
        self._keys_shrunk_for = 0, 0
        state.offsets.on_buffered.append(self._buffered.notify)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. Raises OSError if the disk fails, and then the node must stop."""
        self._note_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._log_offsets)
            nursery.start_soon(self._keep_files)
            nursery.start_soon(self._flush_busy_queues)
            nursery.start_soon(self._add_key_filters)
            task_status.started()

    async def _flush_busy_queues(self) -> None:
        while True:
            await self._state.queues.flush_due(self._state.env.wait_in_thread)

    async def _log_offsets(self) -> None:
        state = self._state
        interval = state.config.offsets_interval_ms / 1000
        while True:
            if not state.offsets.delta_size:
                self._buffered.clear()
                await self._buffered.wait()
            await state.env.clock.sleep_until(next_tick(state.env.clock, interval))
            if state.offsets.delta_size and state.raft.is_ready_leader:
                state.proposer.log_offsets()
            elif state.offsets.delta_size > DELTA_LIMIT:
                state.offsets.drop_delta()

    async def _keep_files(self) -> None:
        state = self._state
        interval = state.config.queue_flush_interval_ms / 1000
        while True:
            await state.env.clock.sleep_until(next_tick(state.env.clock, interval))
            for part in (self._flush, self._write_index, self._empty_trash, self._take_checkpoint):
                try:
                    await part()
                except OSError as error:
                    if error.errno not in TRANSIENT_ERRNOS:
                        raise  # after a transient error the data stays in memory, and later parts may free space

    async def _flush(self) -> None:
        state = self._state
        self._note_time()
        await state.queues.flush_in_thread(state.env.wait_in_thread)
        if not state.in_flight:
            clock = state.env.clock
            state.dedup.forget_old(clock.wall_ms(), clock.monotonic(), state.staging.last_store_ms)
        if state.raft.is_serving:
            state.trim(state.raft.first_position)
            await state.queues.settle(state.env.run_in_thread)
            await state.queues.add_checksums(state.env.run_in_thread)

    def _note_time(self) -> None:
        state = self._state
        state.dedup.note_time(state.env.clock.monotonic(), state.raft.committed_position)

    async def _write_index(self) -> None:
        state = self._state
        await state.index.persist(state.env.run_in_thread)
        if state.index.lost and state.raft.is_serving:
            await repair_keys(state.index, state.staging, state.raft, state.env.run_in_thread)
        retained = state.raft.log_position, state.raft.count_retained(0, state.raft.log_position)
        if retained != self._keys_shrunk_for and await shrink_keys(state.index, state.raft, state.env.run_in_thread):
            self._keys_shrunk_for = retained

    async def _add_key_filters(self) -> None:
        """This is a task of its own, because a filter takes seconds without the C extension."""
        state, clock = self._state, self._state.env.clock
        while True:
            await clock.sleep_until(next_tick(clock, state.config.queue_flush_interval_ms / 1000))
            try:
                while await state.index.add_filter(state.env.ids.salt, state.env.run_in_thread):
                    await trio.lowlevel.checkpoint()
            except OSError as error:
                if error.errno not in TRANSIENT_ERRNOS:
                    raise
                await clock.sleep(FILTER_PAUSE_S)

    async def _empty_trash(self) -> None:
        state = self._state
        files, trash = state.env.files, state.queues.files.trash
        for name in files.listdir(trash):
            await state.env.run_in_thread(files.remove_tree, f"{trash}/{name}")

    async def _take_checkpoint(self) -> None:
        if self._state.checkpoints.is_due:
            await self._state.checkpoints.save()
