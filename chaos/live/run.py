"""The phases of one run on real processes.

warm up -> faults -> heal -> settle (producers stop, consumers drain) -> read all topics -> check
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Final, Literal

import trio
from attrs import evolve, frozen

import quorate
from chaos.checkers.leaders import OneLeaderPerTerm
from chaos.checkers.verdict import Checker, Verdict
from chaos.history import FaultsBegin, History, ReadToTheEnd, Sent, Stored
from chaos.live.application import Application
from chaos.live.cluster import Cluster
from chaos.live.expectations import ExpectationsMet
from chaos.live.faults.catalogue import FAULTS
from chaos.live.faults.machines import WALL_CLOCK_FAULTS
from chaos.live.final_checks import Known, broken, check_exceptions, compare, open_files
from chaos.live.latency import LatencyRecovers
from chaos.live.nemesis import Nemesis
from chaos.live.replication import watch_routes
from chaos.live.scenario import Scenario, Step, draw_steps, unplayed_faults
from chaos.live.stored import messages_in
from chaos.live.workloads import WORKLOADS, group_of, workloads_with
from chaos.sim.randomness import stream
from chaos.workloads.java_orders import JavaOrders, StartJava
from chaos.workloads.workload import Workload, WorkloadContext, number_in

POLL_S: Final = 0.1
EARLY_SECONDS_MAX: Final = 0.25
"""How many seconds early a delayed message may arrive.

After a failover, the new leader can only estimate how much of the delay has already passed.
"""
JAVA_AT_WORK_WITHIN_S: Final = 120.0
"""How long to wait for Apache's Java client to start working before faults are injected.

A fault during the client's startup could leave it without a leader, which it handles badly. A consumer then idles for
20 s. A producer that uses Apache's name server never finds the leader of a new topic.
"""
JAVA_ROUTE_POLL_S: Final = 30.0
"""The interval in seconds at which Apache's Java client refreshes its routes.

The client learns of a new leader only at a refresh, so an outage may last this much longer for it.
"""
KNOWN_MAX: Final = 100_000
"""The maximum number of messages that are remembered so that the final checks can look them up by key."""


@frozen(kw_only=True)
class Outcome:
    """The overall result of a run, with the verdict of each checker."""

    outcome: Literal["valid", "broken", "unknown"]
    sentence: str
    verdicts: tuple[Verdict, ...]
    seconds: float
    steps: tuple[Step, ...]


class Run:
    """Runs one scenario on a cluster that the caller has started."""

    def __init__(
        self,
        cluster: Cluster,
        scenario: Scenario,
        seed: int,
        history: History,
        start_java: StartJava | None = None,
        application: Application | None = None,
    ) -> None:
        """Prepare a run of `scenario` on `cluster`.

        Pass `start_java`, a function that starts Apache's Java client, to run the "orders" workload with that client.
        """
        self._cluster = cluster
        self._env = cluster.env
        self._scenario = scenario
        self._seed = seed
        self._history = history
        self._nemesis = Nemesis(cluster, history, self._rng("nemesis"), application.copies if application else ())
        self._application = application
        self._judged: list[Verdict] = []
        """The verdicts on the application."""
        self._start_java = start_java
        self._java_orders: JavaOrders | None = None
        self._workloads: list[Workload] = []
        self._checkers: list[Checker] = []
        self._groups: dict[Checker, str] = {}
        """The consumer group of each checker that checks only one."""
        self._acknowledged = 0
        history.listeners.append(self._on_event)

    def _rng(self, name: str) -> Random:
        return stream(self._seed, name.removeprefix(self._cluster.prefix))  # the prefix may differ between runs

    def _on_event(self, event: object) -> None:
        if type(event) is Sent and event.outcome == "done":
            self._acknowledged += 1

    async def play(self) -> Outcome:
        """Start the workloads, inject the faults, let the consumers catch up, and return the checked outcome."""
        clock, phases = self._env.clock, self._scenario.phases
        async with self._cluster.connect() as client:
            for name in self._scenario.workload.kinds:
                await WORKLOADS[name][0].prepare(client.admin, self._cluster.prefix)
        opened_before = open_files(self._cluster)
        begin = clock.monotonic()
        rng = self._rng("schedule")
        chaos_seconds = phases.chaos.draw(rng)
        steps = draw_steps(self._scenario, chaos_seconds, rng)
        async with trio.open_nursery() as nursery:
            self._start_workloads(nursery, steps)
            nursery.start_soon(watch_routes, self._cluster, self._history)
            if self._java_orders is not None:
                with clock.move_on_after(JAVA_AT_WORK_WITHIN_S):
                    await self._java_orders.is_at_work.wait()
            warm_s, settle_s = phases.warm.draw(rng), phases.settle.draw(rng)
            if self._application is None:
                await clock.sleep(warm_s)
                await self._inject(steps, chaos_seconds)
            elif await self._application.start(nursery, warm_s):
                await self._inject(steps, chaos_seconds)
                # The workloads go on meanwhile, which tells an outage of the brokers from a stall of the application.
                self._judged = await self._application.judge(settle_s)
            missing = await self._settle(settle_s)
            nursery.cancel_scope.cancel()
        compared: list[Verdict] = []
        if not self._nemesis.violations:  # otherwise the run has failed, and the cluster may be unable to respond
            stored = await self._read_topics()
            if self._cluster.is_ours:
                compared = await compare(self._cluster, stored, opened_before, self._scenario.expect.max_installs)
        if (report := self._cluster.contained_report) is not None:
            compared.append(check_exceptions(self._env.files, report, [FAULTS[step.do] for step in steps]))
        return self._conclude(steps, missing, compared, clock.monotonic() - begin)

    async def _inject(self, steps: Sequence[Step], seconds: float) -> None:
        self._history.add(FaultsBegin(self._history.now(), "run"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._env.clock.sleep, seconds)
            nursery.start_soon(self._nemesis.play, steps, seconds)

    def _start_workloads(self, nursery: trio.Nursery, steps: Sequence[Step]) -> None:
        wanted = self._scenario.workload
        for name in wanted.kinds:
            context = WorkloadContext(
                connect=self._connect,
                clock=self._env.clock,
                rng=self._rng,
                history=self._history,
                rate=wanted.rate / len(wanted.kinds),
                bytes_max=wanted.body_bytes,
                are_wall_clocks_right=not any(step.do in WALL_CLOCK_FAULTS for step in steps),
                access_point=self._cluster.access_point(),
                connect_admin=self._cluster.connect,
                prefix=self._cluster.prefix,
            )
            workload = self._make_workload(name, context)
            workload.is_busy = True
            self._workloads.append(workload)
            nursery.start_soon(workload.run)
        # Several workloads may have the same checker.
        catalogue = workloads_with(self._cluster.prefix)
        makers = dict.fromkeys(make_checker for name in wanted.kinds for make_checker in catalogue[name][1])
        made = {make_checker(): group_of(make_checker) for make_checker in makers}
        self._groups = {checker: group for checker, group in made.items() if group is not None}
        self._checkers = [
            *made,
            OneLeaderPerTerm(self._cluster.leader()),
            ExpectationsMet(self._scenario.expect, 0.0 if self._java_orders is None else JAVA_ROUTE_POLL_S),
        ]
        if (expect := self._scenario.expect).recovery_max is not None:
            self._checkers.append(LatencyRecovers(expect.recovery_max.longest, expect.max_slowdown))
        for checker in self._checkers:
            checker.early_seconds = EARLY_SECONDS_MAX
        self._history.listeners += [checker.feed for checker in self._checkers]

    def _make_workload(self, name: str, context: WorkloadContext) -> Workload:
        if name == JavaOrders.kind and self._start_java is not None:
            self._java_orders = JavaOrders(context, self._start_java)
            return self._java_orders
        make, _ = WORKLOADS[name]
        return make(context)

    @asynccontextmanager
    async def _connect(self, name: str) -> AsyncIterator[quorate.Client]:
        # Compression would reduce the workloads' large bodies to a few bytes in the log.
        credentials, group = self._cluster.workload_credentials, self._cluster.prefix + name
        async with self._cluster.connect(credentials=credentials, producer_group=group, compress=False) as client:
            yield client

    async def _settle(self, seconds: float) -> str | None:
        """Stop the producers, and wait up to `seconds` for the events that the checkers expect, such as deliveries.

        Return a description of an event that is still missing, or None.
        """
        for workload in self._workloads:
            workload.is_busy = False
        missing: str | None = None
        with self._env.clock.move_on_after(seconds):
            while True:
                missing = next((what for checker in self._checkers if (what := checker.awaited())), None)
                if missing is None:
                    return None
                await self._env.clock.sleep(POLL_S)
        return missing

    async def _read_topics(self) -> list[Known]:
        """Read all topics of the workloads from start to end, and record a `Stored` event for each message."""
        history = self._history
        stored: list[Known] = []
        async with self._connect("reader") as client:
            reader = client.pull_consumer(self._cluster.prefix + "readers")
            for topic in {workload.topic for workload in self._workloads}:
                async for message in messages_in(reader, topic):
                    place = message.queue_id, message.queue_offset
                    history.add(Stored(history.now(), "reader", number_in(message.body), topic, *place))
                    if len(stored) < KNOWN_MAX:
                        stored.append(Known(topic, message.unique_key, message.physical_offset))
                history.add(ReadToTheEnd(history.now(), "reader", topic))
        return stored

    def _verdict_of(self, checker: Checker) -> Verdict:
        verdict, group = checker.finish(), self._groups.get(checker)
        return verdict if group is None else evolve(verdict, sentence=f"group {group}: {verdict.sentence}")

    def _conclude(
        self, steps: Sequence[Step], missing: str | None, compared: Sequence[Verdict], seconds: float
    ) -> Outcome:
        seen = [] if self._java_orders is None else [self._java_orders.seen()]
        observed = [broken(kind, sentence, {}) for kind, sentence in dict.fromkeys(self._nemesis.violations)]
        verdicts = (*observed, *map(self._verdict_of, self._checkers), *seen, *compared, *self._judged)
        violated = [verdict for verdict in verdicts if verdict.outcome == "broken"]
        unknown = [verdict for verdict in verdicts if verdict.outcome == "unknown"]
        outcome: Literal["valid", "broken", "unknown"] = "valid"
        sentence = f"{self._acknowledged:,} acknowledged, 0 lost"
        if self._judged:
            sentence = f"the application passed {', '.join(verdict.checker for verdict in self._judged)}"
        if violated:
            outcome, sentence = "broken", f"{violated[0].checker}: {violated[0].sentence}"
        elif missing is not None:
            outcome, sentence = "broken", f"not settled in time: {missing}"
        elif doubt := (self._application and self._application.doubt) or self._nemesis.doubt():
            outcome, sentence = "unknown", doubt
        elif unplayed := unplayed_faults(self._scenario, steps, self._nemesis.played):
            outcome, sentence = "unknown", f"faults did not run: {', '.join(unplayed)}"
        elif unknown:
            outcome, sentence = "unknown", f"{unknown[0].checker}: {unknown[0].sentence}"
        return Outcome(outcome=outcome, sentence=sentence, verdicts=verdicts, seconds=seconds, steps=tuple(steps))
