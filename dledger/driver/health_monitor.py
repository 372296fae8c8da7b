"""Samples a member's delays, and acts on the verdict of `dledger.health`.

Samples are taken once per round, which lasts a second. While any member notices a delay they are taken twenty times
as often, because packet loss and a starved process delay only some of them. Sends are not timed for this.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dledger.config import GroupConfig
from dledger.core.quorum import majority
from dledger.core.raft import Raft
from dledger.health import Delay, HealthRule, attribute
from dledger.metrics import GroupMetrics
from dledger.store.log_store import LogStore
from dledger.transport.peers import Peers
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger
from quorate.runtime.node_health import Health

ROUND_SECONDS = 1.0
ALERT_SAMPLE_SECONDS = 0.05
ALERT_SECONDS = 2.0
LATE_TIMER_SECONDS = 0.040
LATE_PROBE_SECONDS = 0.150
"""A sample this long starts an alert. Ordinary scheduling delays stay below, and a retransmission timeout is above."""
BUSY_FOR_SECONDS = 5.0
BUSY_CPU_SHARE = 0.25
BUSY_BYTES_PER_SECOND = 2_000_000
"""A member is busy for BUSY_FOR_SECONDS after a round in which its CPU usage or its log's growth was this high."""


class HealthMonitor:
    """Keeps `peers.health` current. `set_slow` gets the slow members whenever they change, and `transfer` starts a
    leadership transfer."""

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        log: Logger,
        *,
        core: Raft,
        store: LogStore,
        peers: Peers,
        metrics: GroupMetrics,
        set_slow: Callable[[frozenset[str]], None],
        transfer: Callable[[str], None],
    ) -> None:
        self._clock = env.clock
        self._rng = env.rng(f"health/{config.group}/{config.node_id}")
        self._config = config
        self._log = log
        self._core = core
        self._store = store
        self._peers = peers
        self._metrics = metrics
        self._set_slow = set_slow
        self._transfer = transfer
        self._rule = HealthRule(is_sync=config.flush == "sync")
        self._write, self._sync, self._loop = Delay(), Delay(), Delay()
        self._alert_until = self._busy_until = 0.0
        self._awaited_index = 0

    def watch_replication(self, now: float) -> None:
        """Sample more often if a follower still lacks an entry that existed at the last call, a moment ago."""
        core, awaited = self._core, self._awaited_index
        if any(each.inflight and each.written < awaited for each in core.progress.values()):
            self._alert(now)
        self._awaited_index = core.last_index

    def _alert(self, now: float) -> None:
        self._alert_until = now + ALERT_SECONDS
        self._peers.health = replace(self._peers.health, is_alert=True)

    async def run(self) -> None:
        clock, store = self._clock, self._store
        while True:
            began, cpu_seconds, position = clock.monotonic(), clock.cpu_seconds(), store.position_end
            now = began
            while now < began + ROUND_SECONDS:
                members = self._peers.health, *self._peers.reports().values()
                # Under load, only delays that every sample shows count, so more samples would be wasted CPU time.
                is_alert = any(each.is_alert for each in members) and not any(each.is_busy for each in members)
                now = await self._sample(ALERT_SAMPLE_SECONDS if is_alert else ROUND_SECONDS)
            cpu_share = (clock.cpu_seconds() - cpu_seconds) / (now - began)
            if cpu_share >= BUSY_CPU_SHARE or store.position_end - position >= BUSY_BYTES_PER_SECOND * (now - began):
                self._busy_until = now + BUSY_FOR_SECONDS
            self._end_round(now)

    async def _sample(self, seconds: float) -> float:
        """Take one sample of each delay in about `seconds`. Return the time."""
        store, counters = self._store, self._metrics.counters
        written_index, syncs = store.written_index, counters["syncs"]
        for prober in self._peers.probers.values():
            prober.probe()
        # The random part keeps samples out of step with a periodic stall.
        due = self._clock.monotonic() + seconds * self._rng.uniform(1.0, 1.1)
        await self._clock.sleep_until(due)
        now = self._clock.monotonic()
        self._loop.samples.append(max(0.0, now - due))
        if store.written_index != written_index:
            self._write.samples.append(store.last_write_seconds)
        if counters["syncs"] != syncs:
            self._sync.samples.append(self._metrics.fsync.last)
        return now

    def _end_round(self, now: float) -> None:
        core, peers = self._core, self._peers
        voters, is_sync = core.membership.voting_peers, self._config.flush == "sync"
        reports = peers.reports()
        probes = [sample for name, each in peers.probers.items() if name in reports for sample in each.delay.samples]
        if max(self._loop.samples) > LATE_TIMER_SECONDS or max(probes, default=0.0) > LATE_PROBE_SECONDS:
            self._alert(now)
        links = {name: prober.delay.end_round(now) for name, prober in peers.probers.items()}
        known = sorted(delay for name in voters if (delay := links.get(name)) is not None)
        needed = majority(len(voters) + 1) - 1
        network = known[needed - 1] if 0 < needed <= len(known) else None
        write, sync, loop = (delay.end_round(now) for delay in (self._write, self._sync, self._loop))
        own = attribute(write, sync, loop, network, writes_block=not self._store.is_slow)
        own = replace(own, is_busy=now < self._busy_until, is_alert=now < self._alert_until)
        is_slow = self._rule.update(now, own, {name: reports[name] for name in voters if name in reports})
        if is_slow != peers.health.is_slow:
            delays = {cause: round(seconds, 4) for cause, seconds in own.delays(is_sync=is_sync).items()}
            self._log.warning("this node is much slower than a peer" if is_slow else "no longer slow", **delays)
        peers.health = replace(own, is_slow=is_slow)
        if self._config.replace_slow_leader:
            self._act(now, {**reports, core.node_id: peers.health})

    def _act(self, now: float, reports: dict[str, Health]) -> None:
        core = self._core
        slow = frozenset(name for name, report in reports.items() if report.is_slow)
        if slow != core.slow:
            self._set_slow(slow)
        if not core.accepts_proposals:
            return
        available = core.successors(now)
        distances = {name: prober.fastest for name, prober in self._peers.probers.items() if name in available}
        if successor := self._rule.take_successor(now, distances):
            self._log.warning("transferring leadership because this node is slow", target=successor)
            self._metrics.counters["slow_transfers"] += 1
            self._transfer(successor)
