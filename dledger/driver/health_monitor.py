"""Samples a member's delays, and acts on the verdict of `dledger.health`.

Samples are taken once per round, which lasts a second. While any member notices a delay they are taken twenty times
as often, because packet loss and a starved process delay only some of them. Sends are not timed for this.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from msgspec.structs import replace

from dledger.config import GroupConfig
from dledger.core.events import Event, Resign, SlowMembers
from dledger.core.quorum import majority
from dledger.core.raft import Raft
from dledger.core.transitions import PeerState
from dledger.health import Delay, HealthRule, attribute, commit_seconds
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
WRITE_BYTES = 1024 * 1024
"""A larger write counts with its time for this many bytes, or for one entry if that is more. An overloaded leader
writes its whole backlog at once, and would otherwise seem slower than followers with the same disks."""
STALLED_ROUNDS = 5
"""A leader resigns if entries have waited this many rounds without any commit, and for two election timeouts."""
SUBSTITUTE_ROUNDS = 3
"""A leader is a *substitute* if a voter is slow in this many first rounds of its term. The report can come after the
election."""


class HealthMonitor:
    """Keeps `peers.health` current. `post` queues an event for the Raft core, and `transfer` starts a leadership
    transfer."""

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
        post: Callable[[Event], None],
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
        self._post = post
        self._transfer = transfer
        self._rule = HealthRule(is_sync=config.flush == "sync")
        self._write, self._sync, self._loop = Delay(), Delay(), Delay()
        self._alert_until = self._busy_until = 0.0
        self._awaited_index = 0
        self._commit_index = self._stalled_rounds = self._led_rounds = 0
        self._substitute_term = self._leaving_term = 0

    def is_replaceable(self, unfit: Container[str] = ()) -> bool:
        """Return whether the other voters that are up, and not `unfit`, could commit without this member."""
        peers, membership, reports = self._peers, self._core.membership, self._peers.reports()
        up = (name for name in membership.voting_peers if name in reports or peers.is_connected(name))
        return sum(name not in unfit for name in up) >= majority(len(membership.voters))

    def transfer_ended(self, *, is_done: bool) -> None:
        """Resign if this slow leader's transfer has failed, because its fault would delay the next one too."""
        term, self._leaving_term = self._leaving_term, 0
        if not is_done and term == self._core.term and self._can_resign():
            self._resign("it is slow, and its transfer has failed")

    def _can_resign(self) -> bool:
        peers = self._core.progress.values()
        return self.is_replaceable(
            {each.peer for each in peers if not each.disk_ok or each.state is PeerState.SEGMENTS}
        )

    def _resign(self, reason: str) -> None:
        self._log.warning("this node resigns as the leader", reason=reason)
        self._post(Resign(self._clock.monotonic()))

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
            parts = max(1, min(store.last_write_bytes / WRITE_BYTES, store.last_write_entries))
            self._write.samples.append(store.last_write_seconds / parts)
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
        unsampled = [cause for cause, delay in (("write", self._write), ("sync", self._sync)) if not delay.samples]
        write, sync, loop = (delay.end_round(now) for delay in (self._write, self._sync, self._loop))
        own = attribute(write, sync, loop, network, writes_block=not self._store.is_slow)
        # Earlier samples include the event loop's delay of their time, which may have ended since.
        own = replace(own, **{cause: getattr(peers.health, cause) for cause in unsampled if getattr(own, cause)})
        trips = {name: peers.probers[name].fastest + delay for name, delay in links.items() if delay is not None}
        others = [(trips[name], reports[name]) for name in voters if name in trips and name in reports]
        commit = commit_seconds(own, others, len(voters) + 1, is_sync=is_sync)
        own = replace(own, commit=commit, is_busy=now < self._busy_until, is_alert=now < self._alert_until)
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
            self._post(SlowMembers(now, slow))
        self._led_rounds = self._led_rounds + 1 if core.is_leader else 0
        if 0 < self._led_rounds <= SUBSTITUTE_ROUNDS and not slow.isdisjoint(core.membership.voting_peers):
            self._substitute_term = core.term
        # The count outlasts a term, because such a leader has the longest log and tends to be elected again.
        is_stalled = self._commit_index == core.commit_index < core.last_index
        self._stalled_rounds = self._stalled_rounds + core.is_leader if is_stalled else 0
        self._commit_index = core.commit_index
        if core.accepts_proposals and self.is_replaceable() and self._give_up_leadership(now):
            self._metrics.counters["slow_transfers"] += 1

    def _give_up_leadership(self, now: float) -> bool:
        """Transfer leadership or resign, if another voter would do better. Return whether this leader has tried."""
        core, rule, priority = self._core, self._rule, self._core.config.priorities.get
        available = core.successors(now)
        distances = {name: prober.fastest for name, prober in self._peers.probers.items() if name in available}
        equals = [name for name in available if priority(name, 0) >= priority(core.node_id, 0)]
        is_stalled = self._stalled_rounds >= max(STALLED_ROUNDS, 2 * core.config.election_timeout_max / ROUND_SECONDS)
        if is_stalled and self._can_resign() and rule.take_attempt(now):
            self._stalled_rounds = 0
            self._resign("it commits nothing")
        elif successor := rule.take_successor(now, distances):
            self._log.warning("transferring leadership because this node is slow", target=successor)
            self._leaving_term = core.term
            self._transfer(successor)
        elif self._substitute_term == core.term and (successor := rule.take_faster(now, equals)):
            self._log.info("transferring leadership because commits would be faster", target=successor)
            self._transfer(successor)
        else:
            return False
        return True
