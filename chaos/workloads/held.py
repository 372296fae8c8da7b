"""A workload of held topics and work queues, in a cluster whose logs are trimmed all the time. Simulator only.

1. Under faults, `workers` reads the topic `jobs`, and `audit` goes offline. A few messages grow old in `parked`.
2. The faults end, and both groups catch up.
3. The traffic continues until the logs are short, although the old messages are still there.
4. The old messages are consumed, and the dead letters resent.

Each run draws a few of the `FEATURES`, because one message that pins the log hides every wrong deletion behind it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from typing import ClassVar, Final, get_args

import trio

from chaos.history import (
    DeadLettered,
    Dismissed,
    Ended,
    Failed,
    LagSeen,
    LogSeen,
    Resent,
    Sending,
    Settled,
    Subscribed,
    Unsubscribed,
)
from chaos.workloads.mixed import POLL_S, read_lag, until_done
from chaos.workloads.mixed_members import RETRY_DELAY_S, Group, Kind, Member
from chaos.workloads.workload import Workload, WorkloadContext, number_in
from quorate import DeadLetter
from quorate._admin.drain import DrainAdmin
from quorate.remoting.codes import DLQ_TOPIC_PREFIX

FIRST: Final = "broker-a"
SECOND: Final = "broker-b"
JOBS: Final = "jobs"
PARKED: Final = "parked"
CLICKS: Final = "clicks"
"""A topic without a hold, whose retention time is longer than any run."""
GROUPS: Final = {"workers": JOBS, "audit": JOBS, "idle": PARKED}
FEATURES: Final = {
    "work queue": 0.5,  # instead of a mere hold
    "grow": 0.6,  # `jobs` gains the second Raft group
    "added": 0.5,  # that Raft group starts after the consumer groups
    "drain": 0.3,  # it is then drained, and removed if no message is said to remain
    "delete": 0.3,  # a consumer group is deleted and made again
    "dead": 0.4,  # `workers` has dead letters
    "alerts": 0.6,  # another group reads them
    "dismiss": 0.2,  # they are dismissed instead of resent
    **dict.fromkeys(("unread", "delayed", "in flight", "retry"), 0.2),  # the old messages of `parked`
    "declared": 0.5,  # the operator subscribes the groups, instead of their first requests
}
"""The things that may happen in a run, each with its probability."""
OLD_S: Final = 45
"""How long an old message is delayed, invisible or awaiting its retry."""
PARKED_CRASHES: Final = 2
"""Each consumer that `_park` kills can cost a message an attempt, and none of them must make it a dead letter."""
JOBS_PER_S: Final = 6.0
JOB_BYTES: Final = 24_000
TURNOVER_JOBS: Final = 48
"""So many jobs exceed the size limits of both logs, so that retention reaches everything older."""
GENERATION_S: Final = 4.0


class Held(Workload):
    kind: ClassVar[str] = "held"
    topics: ClassVar[tuple[str, ...]] = (JOBS, PARKED, CLICKS)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        assert context.raft_groups is not None
        self._raft_groups, self._features = context.raft_groups, context.policies.features
        self._history, self._clock, self._rng = context.history, context.clock, context.rng("held")
        self._hold = {"work.queue" if "work queue" in self._features else "hold.unread": "true"}
        self._numbers = count()
        self._letters: set[int] = set()
        self._groups = {
            name: Group(
                name=name,
                topic=topic,
                tag="",
                is_busy=lambda: self.is_busy,
                failure_share=0.1 if name == "workers" and "dead" in self._features else 0.0,
                work_s=0.0,
                retries=PARKED_CRASHES if topic == PARKED else 1,
                is_ordered=self._rng.random() < 0.2,
            )
            for name, topic in GROUPS.items()
        }

    async def run(self) -> None:
        async with self.context.connect("operator") as self._client, trio.open_nursery() as self._nursery:
            self._admin = self._client.admin
            await self._create(CLICKS, {"reserve.time": "0.5"})
            for topic in (JOBS, PARKED):
                await self._create(topic, self._hold)
            async with trio.open_nursery() as nursery:
                for name in GROUPS:
                    nursery.start_soon(self._subscribe, name)
            await self._work_under_faults()
            await self._catch_up()
            async with self._consuming("workers"), self._consuming("audit"):
                await self._shorten_logs()
                await self._release()
                await self._clock.sleep(GENERATION_S)
                self._history.add(Ended(self._history.now(), "operator"))
                while True:
                    for name in GROUPS:
                        await self._report_lag(name)
                    await self._clock.sleep(2 * POLL_S)

    async def _work_under_faults(self) -> None:
        async with trio.open_nursery() as nursery:
            for task in (self._park, self._grow, self._work, self._audit, self._watch_letters):
                nursery.start_soon(task)
            while self.is_busy:
                nursery.start_soon(self._send, JOBS)
                if self._rng.random() < 0.2:
                    nursery.start_soon(self._send, CLICKS)
                await self._clock.sleep(self._rng.expovariate(JOBS_PER_S))

    async def _catch_up(self) -> None:
        deleted = self._rng.choice(("workers", "audit")) if "delete" in self._features else None
        await until_done(self.context, partial(read_lag, self._admin, "audit"))  # a leader ends the retry delays
        await self._clock.sleep(3 * RETRY_DELAY_S)
        # Simulated TCP sends no keepalive probes, so an idle broker is slow to notice a name server's power loss.
        while not self._raft_groups.are_listed():
            await self._clock.sleep(POLL_S)
        if "drain" in self._features:
            await self._end_drain(DrainAdmin(self._client))
        if deleted == "audit":
            await self._make_again("audit")
        else:
            await self._report_lag("audit", is_idle=True)
        async with self._consuming("workers"), self._consuming("audit"):
            while await self._report_lag("workers") + await self._report_lag("audit"):
                await self._clock.sleep(POLL_S)
        # Until then, a Raft group must take any new group for one that has yet to read everything.
        while not self._raft_groups.know_subscribers(JOBS):
            await self._clock.sleep(POLL_S)
        self._history.add(Settled(self._history.now(), "operator", "work queue" in self._features))
        if deleted == "workers":
            await self._make_again("workers")
            if "grow" in self._features:  # a first request subscribes in only one Raft group, and sends follow at once
                await self._declare("workers")

    async def _end_drain(self, admin: DrainAdmin) -> None:
        """Remove the second Raft group as `raft drain` would allow, if no message is said to remain there."""
        report = await until_done(self.context, partial(admin.report, SECOND))
        if not report.status.draining or report.remaining:
            return
        report = await until_done(self.context, partial(admin.close, SECOND))
        if report.remaining:
            await until_done(self.context, partial(admin.set_draining, SECOND, True))
        else:
            await until_done(self.context, partial(admin.release, SECOND, report))
            self._raft_groups.remove(SECOND)

    async def _shorten_logs(self) -> None:
        letters = await self._list_letters()
        if "dismiss" in self._features:
            await until_done(self.context, partial(self._admin.dismiss_dead_letters, "workers"))
            for letter in letters:
                self._history.add(Dismissed(self._history.now(), "operator", number_in(letter.body), "workers"))
        for _ in range(TURNOVER_JOBS):
            await self._send(JOBS)
            await self._clock.sleep(1 / TURNOVER_JOBS)
        for poll in count():
            if poll % 2 == 0:  # a job is needed until its offsets are committed, and such jobs must stay few
                await self._send(JOBS)
            excess = self._raft_groups.excess_bytes()
            self._history.add(LogSeen(self._history.now(), "operator", excess))
            if not excess:
                return
            await self._clock.sleep(POLL_S)

    async def _release(self) -> None:
        self._nursery.start_soon(self._run_member, "idle", trio.Event())
        for letter in await self._list_letters():
            since = self._history.now()
            if await until_done(self.context, partial(self._admin.resend_dead_letters, "workers", letter)):
                self._history.add(Resent(self._history.now(), "operator", number_in(letter.body), "workers", since))

    # Producers

    async def _send(self, topic: str, delay: float | None = None) -> None:
        number = self._history.next_message()
        body = self.body_of(number, self._rng)
        if topic == JOBS and not self._groups["workers"].is_poison(number):
            body = body.ljust(self._rng.randrange(JOB_BYTES // 2, JOB_BYTES), b".")
        self._history.add(Sending(self._history.now(), "operator", number, topic))
        # A send that is repeated in another Raft group is stored twice, which is tolerated only during the faults.
        key = str(number) if topic == JOBS and not self.is_busy else None
        await self.send("operator", number, self._client.send(topic, body, delay=delay, order_key=key), is_placed=False)

    async def _park(self) -> None:
        if "retry" in self._features:
            await self._take_one(is_pop=self._rng.random() < 0.5, fails=True)
        if "in flight" in self._features:
            await self._take_one(is_pop=True, fails=False)
        if "delayed" in self._features:
            await self._send(PARKED, OLD_S)
        for _ in range(self._rng.randint(1, 3) if "unread" in self._features else 0):
            await self._send(PARKED)

    async def _take_one(self, *, is_pop: bool, fails: bool) -> None:
        """Send a message, and have a consumer that stops soon keep it in flight, or ask for a late retry."""
        await self._send(PARKED)
        member = self._member("idle")
        member.interrupted()
        with self._clock.move_on_after(2.0):
            async with (
                self.context.connect(member.name) as client,
                client.subscribe(PARKED, group="idle", pop=is_pop, invisible_time=OLD_S if is_pop else None) as inbox,
            ):
                while (message := await inbox.receive()) is not None:
                    self._history.add(member.delivery_of(message.body, message.queue.topic, message.reconsume_times))
                    if fails:
                        self._history.add(Failed(self._history.now(), member.name, number_in(message.body), "idle"))
                        message.nak(delay=OLD_S)

    # Consumers

    def _member(self, group: str) -> Member:
        return Member(self.context, self._groups[group], f"{group}-{next(self._numbers)}")

    async def _run_member(self, group: str, leave: trio.Event) -> None:
        kind: Kind = self._rng.choice(get_args(Kind))
        await self._member(group).run(kind, leave, crashes=False)

    @asynccontextmanager
    async def _consuming(self, group: str) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_member, group, leave := trio.Event())
            yield
            leave.set()

    async def _work(self) -> None:
        while self.is_busy:
            async with self._consuming("workers"):  # each new member has the current route
                await self._clock.sleep(GENERATION_S)

    async def _audit(self) -> None:
        if self._rng.random() < 0.5:
            async with self._consuming("audit"):
                await self._clock.sleep(self._rng.uniform(0, 2 * GENERATION_S))

    # The operator

    async def _create(self, topic: str, attributes: dict[str, str], raft_group: str = FIRST) -> None:
        create = partial(self._admin.create_topic, topic, queues=2, attributes=attributes, raft_groups=[raft_group])
        await until_done(self.context, create)

    async def _subscribe(self, name: str) -> None:
        await until_done(self.context, partial(self._groups[name].configure, self._admin, self._history))
        if "declared" in self._features:
            await self._declare(name)
            self._history.add(Subscribed(self._history.now(), "operator", name))
        else:
            await self._member(name).begin_group()

    async def _declare(self, name: str) -> None:
        await until_done(self.context, partial(self._admin.create_group, name, topics=[GROUPS[name]]))

    async def _make_again(self, name: str) -> None:
        self._history.add(Unsubscribed(self._history.now(), "operator", name))
        await until_done(self.context, partial(self._admin.delete_group, name))
        await self._subscribe(name)

    async def _grow(self) -> None:
        if "grow" not in self._features:
            return
        await self._clock.sleep(self._rng.uniform(0, GENERATION_S))
        await self._create(JOBS, self._hold, SECOND)
        if "drain" in self._features:
            await self._clock.sleep(self._rng.uniform(0, 2 * GENERATION_S))
            await until_done(self.context, partial(DrainAdmin(self._client).set_draining, SECOND, True))
            while SECOND in await until_done(self.context, self._writable):
                await self._clock.sleep(POLL_S)

    async def _writable(self) -> set[str]:
        """Refresh the producer's route, and return the Raft groups to which it sends."""
        return {queue.broker_name for queue in (await self._admin.route(JOBS)).writable}

    async def _watch_letters(self) -> None:
        is_read = "alerts" not in self._features
        while self.is_busy and "dead" in self._features:
            await self._clock.sleep(2 * POLL_S)
            if await self._list_letters() and not is_read:
                is_read = True
                self._nursery.start_soon(self.consume, "alerts", DLQ_TOPIC_PREFIX + "workers")

    async def _list_letters(self) -> list[DeadLetter]:
        letters = await until_done(self.context, partial(self._admin.dead_letters, "workers"))
        for number in sorted({number_in(letter.body) for letter in letters} - self._letters):
            self._letters.add(number)
            self._history.add(DeadLettered(self._history.now(), "operator", number, "workers"))
        return letters

    async def _report_lag(self, group: str, *, is_idle: bool = False) -> int:
        lag = await until_done(self.context, partial(read_lag, self._admin, group))
        self._history.add(LagSeen(self._history.now(), "operator", group, lag, is_idle))
        return lag
