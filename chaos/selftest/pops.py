"""Injected bugs in the broker's POP consumption."""

from __future__ import annotations

from functools import partial
from typing import Any

from broker.cluster.forwarding import Forwarder
from broker.consume.offsets import OffsetService
from broker.pop import ack
from broker.pop.revive import PopReviver
from broker.pop.select import Selection, Selector
from broker.pop.service import PopService
from broker.produce.reappend import Reappend
from broker.remoting import ack as pop_acks
from broker.remoting import pop
from broker.remoting.responses import respond_to_all_when_done, respond_when_done
from broker.service import ignore_result
from broker.state.pop_batches import Batch
from chaos.selftest.injection import InjectedBug, Patch, reword
from chaos.sim.full.plan import ISOLATE, TRANSFERS
from quorate.remoting.headers import optional


def acknowledged_too_soon(patch: Any) -> None:
    """Injected bug: The broker confirms a consumer's POP acknowledgement without waiting for the Raft commit."""

    def at_once(respond: Any, *arguments: Any) -> Any:
        respond(*arguments)(None)
        return ignore_result

    for respond in (respond_when_done, respond_to_all_when_done):
        patch.setattr(pop_acks, respond.__name__, partial(at_once, respond))


def popped_before_commit(patch: Any) -> None:
    """Injected bug: A pop of uncommitted messages responds as soon as they are in the leader's own log."""
    log = PopService._log

    def log_and_respond(self: Any, request: Any, selections: list[Selection]) -> None:
        pop_ms, early_pops = self._batcher.pop_ms([(each.queue, each.start) for each in selections]), self.early_pops

        def respond() -> None:
            if self._state.is_ready_leader:
                store = self._state.raft._driver.store
                data = [[store.read_cached(*place) for place in each.ranges] for each in selections]
                if all(map(all, data)):
                    self._deliver(request, selections, data, pop_ms)
                    request.done = ignore_result

        log(self, request, selections)
        if self.early_pops > early_pops:
            self._loop.defer(respond)

    patch.setattr(PopService, "_log", log_and_respond)


def returns_dropped(patch: Any) -> None:
    """Injected bug: A message is dropped instead of redelivered when its invisible time ends."""
    patch.setattr(PopReviver, "_redelivery_of", lambda *_: None)


def invisible_by_date(patch: Any) -> None:
    """Injected bug: The invisible time is measured by the wall clock, so a clock jump can end it early."""
    revive_due = PopReviver.revive_due

    async def by_date(self: PopReviver, now: float) -> None:
        wall_ms = self._state.env.clock.wall_ms()
        for batches in self._table.snapshot():
            for key, batch in batches.items():
                if key.pop_ms + batch.invisible_ms <= wall_ms:
                    self._table.deadlines.add(key, now)
        await revive_due(self, now)

    patch.setattr(PopReviver, "revive_due", by_date)


def returns_uncounted(patch: Any) -> None:
    """Injected bug: A redelivery does not increase the redelivery count."""
    return_of = PopReviver._redelivery_of

    def uncounted(self: PopReviver, *arguments: Any) -> Any:
        returned = return_of(self, *arguments)
        if returned is not None:
            message: Reappend = returned.message
            returned.message = message._replace(extra_reconsumes=0)
        return returned

    patch.setattr(PopReviver, "_redelivery_of", uncounted)


def more_time_forgotten(patch: Any) -> None:
    """Injected bug: When a consumer extends a message's invisible time, the message is redelivered at once."""
    patch.setattr(ack, "Batch", lambda _invisible_ms, out: Batch(0, out))


def one_passed_over(patch: Any) -> None:
    """Injected bug: A pop skips the first of several waiting messages."""
    reword(patch, Selector, "_start_offset", ("max(offset, low)", "max(offset, low) + (offset + 1 < pending_end)"))


def order_ignored(patch: Any) -> None:
    """Injected bug: Ordered pops are treated as unordered ones."""

    def without_order(ext: Any, name: str, *rest: Any, **bits: Any) -> Any:
        return False if name == "order" else optional(ext, name, *rest, **bits)

    patch.setattr(pop, "optional", without_order)


def reset_repeats_pops(patch: Any) -> None:
    """Injected bug: A reset finds the end of a queue before the group's earlier pops are committed."""
    reword(patch, OffsetService, "_after_in_flight", ("if self._state.in_flight:", "if False:"))


def reset_undone(patch: Any) -> None:
    """Injected bug: The second of two pops before the commit of a reset continues from the former offset."""
    reset_repeats_pops(patch)
    end = "self._queues.max_offset(request.topic, queue_id)"
    popped_to = "self._state.tables.pop.next_offset((request.group, request.topic, queue_id)) or 0"
    reword(patch, OffsetService, "_reset_target", (end, f"max({end}, {popped_to})"))  # so that nothing is repeated
    reword(patch, Selector, "select", ("(group, topic) in self._resets.in_progress", "False"))


def pop_response_dropped(patch: Any) -> None:
    """Injected bug: A follower turns to the new leader before the former one has responded to its pops."""
    reword(patch, Forwarder, "_awaits_former_leader", ("each.retry is Retry.NEVER", "False"))


def unreadable_topic_popped(patch: Any) -> None:
    """Injected bug: A waiting pop ignores that its topic has become unreadable."""
    reword(patch, PopService, "_retry", ("if is_readable and", "if config is not None and"))


def purge_overtaken(patch: Any) -> None:
    """Injected bug: A pop takes uncommitted messages that an earlier purge removes."""
    reword(patch, Selector, "select", ("state.tables.purges.is_pending(topic)", "False"))


def _bug(inject: Patch, first: int, expected: str, *kinds: str, **changes: Any) -> InjectedBug:
    """Define an injected bug that is tested under the POP workload.

    - `first` is the first seed that exposes the bug.
    - `expected` is text that the violation message must contain.
    - `kinds` are the kinds of fault to inject.
    - `changes` overrides other simulation settings.
    """
    return InjectedBug(
        inject, first, expected, {"kinds": kinds, "workloads": ("pop",), "fault_seconds": 6.0, "rate": 60.0, **changes}
    )


_RACES = {**TRANSFERS, "fault_interval": 1e9}
INJECTED = (
    # Only a leader that reaches clients but not its peers responds to many acknowledgements that are never committed.
    _bug(
        acknowledged_too_soon,
        0,
        "although it was acknowledged in time",
        ISOLATE,
        fault_seconds=12.0,
        fault_interval=2.0,
        rate=150.0,
    ),
    _bug(popped_before_commit, 0, "which is not committed", ISOLATE),
    _bug(returns_dropped, 0, "was neither acknowledged nor redelivered", "kill"),
    _bug(invisible_by_date, 0, "before its invisible time ends", "all clocks"),
    _bug(returns_uncounted, 0, "had redelivery count 0, and next 0", "kill"),
    _bug(more_time_forgotten, 0, "before its invisible time ends", "transfer", rate=100.0),
    _bug(one_passed_over, 0, "has never reached the group", "kill"),
    _bug(order_ignored, 0, "while message", "kill"),
    InjectedBug(reset_repeats_pops, 1, "popped again after a reset", _RACES),
    InjectedBug(reset_undone, 2, "in spite of a reset", _RACES),
    InjectedBug(pop_response_dropped, 0, "fails: outcome unknown", _RACES),
    InjectedBug(unreadable_topic_popped, 0, "in spite of a ban", _RACES),
    InjectedBug(purge_overtaken, 1, "in spite of a purge", _RACES),
)
