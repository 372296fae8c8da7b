"""Runs the consumer's delivery core through every interleaving with its adapter, its broker and a rival member.

There is one queue, two concurrent calls, and a stop at any point. A *disturbance* is anything else that a healthy run
lacks. The user's thread reports to the core through `posted`, so its reports can arrive late.
"""

from __future__ import annotations

import math
import pickle
from collections import deque
from types import SimpleNamespace
from typing import NamedTuple

from quorate._consume.assigned_queue import AssignedQueue, OpenWindow
from quorate._consume.core import Dispatcher
from quorate._consume.pop import Lease, PopBatch
from quorate._consume.pop_member import PopMember
from quorate.remoting.windows import Window

CALLS = 2


class Mode(NamedTuple):
    order: str = ""
    """What keeps an order: "key" or "queue" in the core, or the "lanes" of `run_handler(order_by=...)`."""
    takes: str = ""
    """Whether the adapter takes a "batch", or reads "ahead"."""
    source: str = "pull"


MODES = {
    "pull": Mode(),
    "handler by key": Mode("lanes"),
    "by key": Mode("key"),
    "by key in batches": Mode("key", "batch"),
    "by key from a thread": Mode("key", "ahead"),
    "orderly": Mode("queue"),
    "orderly in batches": Mode("queue", "batch"),
    "orderly from a thread": Mode("queue", "ahead"),
    "broadcast": Mode(source="broadcast"),
    "orderly broadcast": Mode("queue", source="broadcast"),
    "pop": Mode(source="pop"),
    "orderly pop in batches": Mode("queue", "batch", "pop"),
    "orderly pop from a thread": Mode("queue", "ahead", "pop"),
}


class Message:
    body, reconsume_times = b"", 0
    properties = property(lambda _self: {})

    def __init__(self, offset, key):
        self.queue_offset, self.keys = offset, key


def finished_in(window):
    return set(range(window.end)) - set(window.unfinished)


class World:
    """The adapter and the user's calls. Each step is a method's name and its arguments."""

    def __init__(self, mode, keys, disturbances):
        self.mode, self.keys, self.disturbances = mode, keys, disturbances
        self.now = 1
        self.buffer, self.calls, self.posted, self.timers = [], [], [], []
        self.handled, self.outdated = set(), set()
        self.is_stopped = self.is_expired = self.is_over = False
        self.dispatcher = Dispatcher(int, self.set_timer, is_ordered=mode.order in ("key", "queue"))

    def set_timer(self, lane, _until):
        self.timers.append(lane)

    def lane_of(self, offset):
        return None if self.mode.order == "queue" else self.keys[offset]

    def steps(self):
        if self.dispatcher.ready and not self.is_stopped:
            yield ("reserve",)
            yield from [("reserve_many",)] * (not self.dispatcher.is_ordered)
        waiting = [tickets[0].raw.keys for tickets in self.buffer]
        for at, key in enumerate(waiting if len(self.calls) < CALLS else ()):
            if self.mode.order != "lanes" or all(call[0].raw.keys != key for call in self.calls):
                yield "start", at
                break
        yield from (("succeed", at) for at in range(len(self.calls)))
        yield from [("report",)] * bool(self.posted) + [("wake",)] * bool(self.timers)

    def disturbing_steps(self):
        for at in range(len(self.calls)):
            yield from (("fail", at), ("cancel", at))
        if self.buffer:
            yield ("drop",)

    def reserve(self):
        if (ticket := self.dispatcher.reserve(self.now)) is not None:
            self.buffer.append(tickets := [ticket])
            self.source.reserve_ahead(ticket, 2 * (self.mode.takes == "ahead"))
            while self.mode.takes == "batch" and (behind := self.source.reserve_behind(ticket)):
                tickets.append(behind)

    def reserve_many(self):
        self.buffer += [[each] for each in self.dispatcher.reserve_many(self.now, len(self.keys))]

    def start(self, at):
        tickets = self.buffer.pop(at)
        call = [each for each in tickets if each.claim(self.now)]
        self.posted += [("give_back", each) for each in tickets if each not in call]
        offsets = [each.raw.queue_offset for each in call]
        for number, offset in enumerate(offsets):
            assert not self.is_stopped and self.is_allowed(offset), "starts without permission"
            if self.mode.order:
                lane = {each for each in range(len(self.keys)) if self.lane_of(each) == self.lane_of(offset)}
                assert lane & set(range(offset)) <= self.handled | set(offsets[:number]), "skips a message"
                assert not any(each[0].raw.queue_offset in lane for each in self.calls), "overlaps"
        assert len(call) < 2 or not any(each.raw.reconsume_times for each in call), "a retry is not alone"
        self.calls = sorted(self.calls + [call] * bool(call), key=lambda each: each[0].raw.queue_offset)

    def succeed(self, at):
        for ticket in self.calls.pop(at):
            if ticket not in self.outdated:
                self.handled.add(ticket.raw.queue_offset)
            if ticket.following:
                self.buffer.append([ticket.following])
                ticket.following = None
            self.posted.append(("finish", ticket))

    def fail(self, at):
        """Fail in place. A message that the broker takes back is finished, as by `succeed`."""
        call = self.calls.pop(at)
        self.posted += [("retry", each) for each in call]
        if self.mode.order == "lanes" and call[0] not in self.outdated:  # later messages may overtake it
            self.handled.add(call[0].raw.queue_offset)

    def cancel(self, at):
        self._give_back(self.calls.pop(at))

    def drop(self):
        self._give_back(self.buffer.pop(0))

    def _give_back(self, tickets):
        for ticket in tickets:
            ticket.refuse()
            self.posted.append(("give_back", ticket))

    def report(self):
        name, ticket = self.posted.pop(0)
        getattr(self.source, name)(ticket, *[self.now + 1] * (name == "retry"))

    def wake(self):
        self.dispatcher.wake(self.timers.pop(0), math.inf)

    def stop(self):
        self.is_stopped = True
        self.dispatcher.stop(self.now)

    def discard_void(self):
        """Try the void tickets at once. They are void for good, so keeping them would only multiply the states."""
        valid = self.dispatcher.tickets
        for ticket in [each for tickets in self.buffer for each in tickets if each not in valid]:
            reserved = len(self.source.reserved)
            assert not ticket.claim(self.now), "a void ticket starts"
            self.source.give_back(ticket)
            assert len(self.source.reserved) == reserved, "a void ticket voids others"
        self.buffer = [tickets for tickets in self.buffer if tickets[0] in valid]
        self.posted = [each for each in self.posted if each[1] in valid]

    def ticket_state(self, ticket):
        if ticket not in self.dispatcher.tickets:
            return None
        flags = ticket in self.source.reserved, ticket.epoch == self.source.epoch, ticket in self.outdated
        return ticket.raw.queue_offset, ticket.raw.reconsume_times, flags, self.ticket_state(ticket.following)

    def state(self):
        """Return everything that later steps depend on."""
        lanes = [
            (key, lane.in_flight, bool(lane.paused_until), [(m.queue_offset, m.reconsume_times) for m in lane.waiting])
            for key, lane in self.source.lanes.items()
        ]
        return [
            [[list(map(self.ticket_state, each)) for each in part] for part in (self.buffer, self.calls)],
            [(name, self.ticket_state(ticket)) for name, ticket in self.posted],
            [[(lane.key, bool(lane.waiting)) for lane in part] for part in (self.timers, self.dispatcher.ready)],
            (lanes, sorted(self.handled), self.source.reserved.is_refused, self.disturbances),
            (self.is_stopped, self.is_expired, self.is_over),
        ]


class PullWorld(World):
    """Adds `PullMember`, the broker and the rival. A request takes effect at once, and its response arrives later."""

    def __init__(self, mode, keys, disturbances):
        super().__init__(mode, keys, disturbances)
        lock = self.now + 1 if mode.order else None
        self.source = AssignedQueue(self.dispatcher, None, 0, lock, by_key=mode.order == "key")
        self.source.on_finished = self.source.on_idle = int
        self.source._sent = deque([0], maxlen=1)  # a longer memory would multiply the states
        self.stored, self.response = Window(0), None
        self.is_open = self.is_last_commit = False
        self.is_assigned = self.is_clean = True
        self.send()
        self.respond()

    def is_allowed(self, offset):
        is_repeat = self.mode.order and offset in finished_in(self.stored)
        return self.is_assigned and not self.is_expired and not is_repeat

    def steps(self):
        yield from super().steps()
        source = self.source
        possible = {
            "fetch": source.progress.next_pull < len(self.keys) and not self.is_stopped,
            "send": self.response is None and (source.dirty or not source.is_sure),
            "respond": self.response is not None,
            "renew": self.is_expired,
            "assign": self.is_assigned and not self.is_expired and not source.is_confirmed,
            "release": source.is_drained,
        }
        yield from ((name,) for name, is_possible in possible.items() if is_possible)

    def disturbing_steps(self):
        yield from super().disturbing_steps()
        yield from (("reset",), ("rewind",), ("unassign" if self.is_assigned else "assign",))
        if self.mode.source == "pull":
            yield from (("doubt",), ("expire", False), ("expire", True))
            yield from [("lose",)] * (self.response is not None)

    def fetch(self):
        first, was_drained = self.source.progress.next_pull, self.source.is_drained
        offsets = range(first, min(first + 2, len(self.keys)))
        # A draining queue gets a result in which the filter has rejected everything, which would move its offset.
        self.source.fetched([Message(at, self.keys[at]) for at in offsets if self.is_assigned], offsets.stop)
        assert self.source.is_drained or not was_drained, "traffic delays the release"

    def send(self):
        source = self.source
        if (request := source.next_request(self.now, is_commit_due=True)) is None:
            return
        assert source.next_request(self.now, is_commit_due=True) is None, "requests overlap"
        self.is_last_commit = request != "open" and not self.is_assigned and not source.in_flight
        if request == "open":
            self.is_open = self.mode.order == "key"
            self.response = OpenWindow(self.stored, "me") if self.is_open else self.stored.offset
        elif source.writer and not self.is_open:
            self.response = "ignored"
        else:
            assert finished_in(request) <= self.handled, "stores an unhandled message as finished"
            assert finished_in(self.stored) <= finished_in(request), "undoes stored progress"
            self.stored, self.response = Window(request.end, request.unfinished, request.retries), "stored"

    def respond(self):
        response, self.response = self.response, None
        if isinstance(response, str):
            self.source.committed(self.now, is_stored=response == "stored")
            assert self.source.is_drained or not self.is_last_commit, "needs another commit"
        else:
            self.source.opened(response, self.now)

    def lose(self):
        self.response = None
        self.source.failed(is_refused=False)

    def doubt(self):
        self.source.doubt()

    def rewind(self):
        self.source.rewind()

    def expire(self, has_rival):
        """Let the lock or the membership end. A rival comes only after the member has had time to notice that."""
        self.is_clean, self.is_expired = False, bool(self.mode.order)
        self.now += 1
        if not self.mode.order or (has_rival and self.mode.order != "key"):
            self.source.suspend()
        if has_rival and (offset := self.stored.offset) < len(self.keys):
            self.handled.add(offset)
            self.stored, self.is_open = Window(max(self.stored.end, offset + 1), self.stored.unfinished[1:]), False

    def renew(self):
        self.is_expired = False
        self.source.renewed(self.now, self.now + 1)

    def reset(self):
        self.stored, self.handled, self.is_open, self.is_clean = Window(0), set(), False, False
        self.outdated = {ticket for call in self.calls for ticket in call}
        self.source.jump(0)

    def unassign(self):
        self.is_assigned = False
        self.source.unassign()

    def assign(self):
        self.is_assigned, self.is_last_commit = True, False
        self.source.assign()

    def release(self):
        self.is_over = True
        assert not (self.mode.order and self.calls), "releases a queue during a call"
        if self.mode.order == "key" and self.is_clean:
            assert finished_in(self.stored) == self.handled, "a clean hand-over repeats a message"

    def is_done(self):
        return self.is_assigned and (self.is_stopped or self.stored.offset == len(self.keys))

    def state(self):
        source, progress = self.source, self.source.progress
        request = source._request.offset if isinstance(source._request, Window) else source._request
        own = progress.next_pull, progress.persisted, progress.end, sorted(progress.messages), progress.unpulled
        flags = [self.is_assigned, self.is_open, self.is_clean and self.mode.order == "key", source.is_draining]
        flags += source.is_confirmed, source.is_sure, source.is_suspended, source._has_tried_last
        flags += [source._is_changed] * bool(source.writer)
        flags += [source._is_current, source._has_jumped, source._is_last, self.is_last_commit] * (request is not None)
        return (
            super().state(),
            own,
            flags,
            self.stored,
            self.response,
            request,
            source.writer,
            source.is_exclusive and source._sent,
        )


class PopWorld(World):
    """Stands in for `PopMember`."""

    def __init__(self, mode, keys, disturbances):
        super().__init__(mode, keys, disturbances)
        self.orderly, self.demand, self.gone = bool(mode.order), SimpleNamespace(ready=0), set()
        self.source = PopBatch(self, self.dispatcher, "", SimpleNamespace(broker_name=""), 0)
        self.pop()

    def pop(self):
        """Get the unhandled messages, also those that the member still has: the broker has taken them back."""
        messages = [Message(at, key) for at, key in enumerate(self.keys) if at not in self.handled]
        self.gone.clear()
        self.source.add([Lease(SimpleNamespace(message=each), None) for each in messages])
        self.source.offer()

    def ticket_state(self, ticket):
        return super().ticket_state(ticket), ticket and self.source.holds(ticket.raw)

    def held_until(self, _lease):
        return 0 if self.is_expired else math.inf

    def finished(self, _batch, lease):
        assert lease is None or lease.popped.message.queue_offset in self.handled, "acknowledges an unhandled message"

    def release(self, _batch, leases):
        self.gone.update(each.popped.message.queue_offset for each in leases if each in self.source.leases)

    def is_allowed(self, offset):
        return offset not in self.gone and not (self.orderly and self.is_expired)

    def steps(self):
        yield from super().steps()
        yield from [("set_expired", False)] * self.is_expired

    def disturbing_steps(self):
        yield from super().disturbing_steps()
        yield from (("set_expired", True), ("pop",))
        yield from (("lose", at) for at in range(len(self.source.leases)))

    def set_expired(self, is_expired):
        self.is_expired = is_expired
        self.source.offer()

    def lose(self, at):
        self.release(None, leases := [list(self.source.leases)[at]])
        PopMember._give_up(self, self.source, leases)

    def stop(self):
        super().stop()
        self.source.release(self.source.withhold())

    def is_done(self):
        return len(self.handled | self.gone) == len(self.keys) and self.demand.ready == 0

    def state(self):
        leases = [each.popped.message.queue_offset for each in self.source.leases]
        return (
            super().state(),
            sorted(self.gone),
            leases,
            self.demand.ready,
            self.source._is_withheld,
            len(self.source.unreleased),
        )


def search(mode, keys, disturbances):
    """Return the number of states. Raises AssertionError, with the steps that lead to the violation."""
    seen, on_path, path = set(), set(), []

    def visit(world, state):
        seen.add(state)
        on_path.add(state)
        saved, healthy, has_moved = pickle.dumps(world), list(world.steps()), False
        # After a stop nothing starts, so a disturbance can do only what it could have done before.
        others = [] if world.is_stopped else [("stop",), *(world.disturbing_steps() if world.disturbances else ())]
        for number, step in enumerate(healthy + others):
            path.append(step)
            after = pickle.loads(saved)
            getattr(after, step[0])(*step[1:])
            after.discard_void()
            after.disturbances = 0 if after.is_stopped else after.disturbances - (number >= len(healthy))
            if (reached := hash(repr(after.state()))) != state:
                has_moved |= number < len(healthy)
                assert reached not in on_path, "never terminates"
                if reached not in seen and not after.is_over:
                    visit(after, reached)
            path.pop()
        assert has_moved or world.is_done(), "is stuck"
        on_path.remove(state)

    first = (PopWorld if mode.source == "pop" else PullWorld)(mode, keys, disturbances)
    try:
        visit(first, hash(repr(first.state())))
    except AssertionError as error:
        steps = ", ".join(" ".join(map(str, step)) for step in path)
        raise AssertionError(f"{str(error).splitlines()[0]} after: {steps}") from None
    return len(seen)
