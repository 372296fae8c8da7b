"""Checks that the true sizes justify each deletion of a visible message, by a raised floor or by a trim.

A message may go if it is finished or purged. Unless it is needed, it may also go for its age or for `reserve.bytes`.
Otherwise space must be lacking even without all that gives way first: garbage beyond a tenth of the files, an install
or the log that it replaces, and the messages of earlier kinds. That one rule covers occasion, amount and order.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from broker.node import BrokerNode
from broker.state.deletions import pop_retry_topics_of
from broker.state.machine import BrokerState
from chaos.sim.full.oracle import DRIFT_SHARE
from chaos.sim.full.servers import ServerSystem
from chaos.sim.full.stored import Kind, Need, QueueKey, StoredQueue, hours_of, need_of
from chaos.sim.full.world import World
from dledger.core.types import Role
from dledger.limits import AHEAD, KEPT_CLOSED
from dledger.store.incoming import INCOMING_FOLDER
from dledger.store.quarantine import QUARANTINE_FOLDER

SPARED_SEGMENTS: Final = KEPT_CLOSED + 1 + AHEAD
"""No limit touches the newest closed segments, the active one and the preallocated ones, so they count in full."""
SLACK_SEGMENTS: Final = 2.5
"""How much more than is lacking may be deleted: one file because a trim takes whole ones, and one that a compaction is
writing. Each has up to 1.25 segments."""
LIVE_SHARE: Final = 0.9
INDEX_BYTES: Final = 12
"""What a retained file takes for each message, besides its record."""
SAMPLE_SECONDS: Final = 0.2
SAMPLES: Final = 50
"""A deletion may rest on any of this many samples, because a member reports before the leader decides and commits."""
DELETED: Final = {kind: f"deleted_{kind.name.lower()}" for kind in Kind if kind is not Kind.FINISHED}
"""The names of a run's counts of messages that were deleted for lack of space."""


class Disk(NamedTuple):
    """The true figures of a member's disk, in bytes."""

    watermark: int
    used: int
    log_bytes: int
    """The part of `used` that segments, retained files and an install take."""
    is_installing: bool


def lacking(kind: Kind, old: Mapping[Kind, int], spared: int, disks: Sequence[Disk], limit: int) -> list[int]:
    """Return the bytes that each disk and a size `limit` lack if only messages of `kind` and later kinds remain.

    `old` has the visible bytes of each kind before the spared segments, which take `spared` bytes.
    """
    files = spared + int(sum(nbytes for each, nbytes in old.items() if each >= kind) / LIVE_SHARE)
    earlier = sum(nbytes for each, nbytes in old.items() if each < kind)
    found = [files - limit] if limit and kind < Kind.NEEDED else []
    for disk in disks:
        least = disk.used - disk.log_bytes + files
        found.append((least if disk.is_installing else min(least, disk.used - earlier)) - disk.watermark)
    return found


class _Sample(NamedTuple):
    needs: Mapping[QueueKey, Need]
    allowed: Mapping[Kind, int]
    """The total that `DeletionChecker._deleted` may reach. A kind that no limit may delete is missing."""


class DeletionChecker:
    """Follows the messages and deletions of one Raft group, at whichever node applies an entry first."""

    def __init__(self, world: World, system: ServerSystem) -> None:
        self._world = world
        self._system = system
        self.stored: dict[QueueKey, StoredQueue] = {}
        self._index = 0
        self._ends = [(0, 0.0)]
        """Each new end of the longest log, with the last time at which it was seen."""
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES)
        self._sample_at = 0.0
        self._deleted = Counter[Kind]()
        """The bytes that have been deleted for lack of space."""

    def watch(self, node: BrokerNode) -> None:
        """Observe a node that is about to start."""
        state, trim = node.state, node.state.trim

        def dispatched(topic: str, queue_id: int, max_offset: int, units: bytes) -> None:
            if self._is_newest(state):
                self.stored.setdefault((topic, queue_id), StoredQueue()).extend(max_offset, units)

        def topics_changed(names: list[str]) -> None:
            if self._is_newest(state) and (gone := {name for name in names if state.topics.get(name) is None}):
                self.stored = {key: queue for key, queue in self.stored.items() if key[0] not in gone}

        def trimming(first_position: int) -> None:
            self._check(node, first_position)
            trim(first_position)

        state.on_dispatch.append(dispatched)
        state.on_topics_changed.append(topics_changed)
        state.tables.floors.on_raised.append(lambda: self._check(node, state.queues.trimmed_to))
        state.trim = trimming  # type: ignore[method-assign]  # no listener hears of every trim

    def _is_newest(self, state: BrokerState) -> bool:
        self._index = max(self._index, state.applied_index)
        return state.applied_index == self._index

    def sample(self, leader: str | None) -> None:
        """Record the true figures. Call this often, with the name of the leader unless its commits have stalled."""
        now, groups = self._world.time.now, self._system.groups
        end = max([self._ends[-1][0], *(groups[name].end_position for name in self._system.running())])
        if end == self._ends[-1][0]:
            self._ends.pop()
        self._ends.append((end, now))
        if leader is not None and now >= self._sample_at:
            self._sample_at, node = now + SAMPLE_SECONDS, self._system.nodes[leader]
            self._check(node, node.state.queues.trimmed_to)  # it may have applied a deletion while it was a follower
            if self._is_newest(node.state):
                self._samples.append(self._measure(node))

    def _spared_from(self, node: BrokerNode) -> int:
        segment_bytes = self._world.plan.segment_bytes
        return (node.group.end_position // segment_bytes - KEPT_CLOSED) * segment_bytes

    def _disks(self, watermark: float) -> list[Disk]:
        disks = []
        for name in self._system.members():
            machine = self._world.machines[name]
            if machine.process is not None and not machine.process.is_dead:
                disk, sizes = machine.disk, self._system.log_bytes(name)
                quarantined = disk.bytes_below(f"{self._system.folder(name)}/{QUARANTINE_FOLDER}")
                used = disk.used + disk.reserved - quarantined  # those copies must go before any message
                disks.append(Disk(int(watermark * disk.quota), used, sizes.total(), sizes[INCOMING_FOLDER] > 0))
        return disks

    def _measure(self, node: BrokerNode) -> _Sample:
        plan, spared_from = self._world.plan, self._spared_from(node)
        needs = {key: need_of(node.state, self.stored, *key) for key in self.stored}
        old = Counter[Kind]()
        for key, queue in self.stored.items():
            for kind, count, nbytes in queue.parts_before(spared_from, needs[key]):
                old[kind] += nbytes + INDEX_BYTES * count
        disks = self._disks(node.config.group.disk_watermarks[1]) if plan.delete_when_full else []
        allowed: dict[Kind, int] = {}
        for kind in DELETED:
            counted = disks if kind < Kind.NEEDED or plan.delete_when_full is True else []
            if found := lacking(kind, old, SPARED_SEGMENTS * plan.segment_bytes, counted, plan.retention_bytes):
                allowed[kind] = self._deleted[kind] + max(found) + int(SLACK_SEGMENTS * plan.segment_bytes)
        return _Sample(needs, allowed)

    def _check(self, node: BrokerNode, trimmed_to: int) -> None:
        """Check what a leader has deleted since the last call. A follower's own trim deletes nothing for the group."""
        state, queues = node.state, node.state.queues
        if node.group.role is not Role.LEADER or not self._is_newest(state):
            return
        changed = {
            key: queue.remaining(queues.floor(*key), queues.pins.get(key[0], {}).get(key[1], ()), trimmed_to)
            for key, queue in self.stored.items()
        }
        if all(changed[key] == (queue.low, queue.pinned) for key, queue in self.stored.items()):
            return
        samples = [*self._samples, self._measure(node)]
        sizes = Counter[str]()
        gone: list[tuple[int, QueueKey, int, Kind]] = []
        for key, queue in self.stored.items():
            sizes[key[0]] += queue.visible_bytes
            if offsets := queue.hide(*changed[key]):
                # The decision may be older than the subscription or reset that has lowered the bound.
                need = (
                    samples[-1]
                    .needs[key]
                    ._replace(bound=max(each.needs[key].bound for each in samples if key in each.needs))
                )
                gone += [(queue.positions[offset], key, offset, need.kind_of(offset)) for offset in offsets]
        purged, for_space = _purged_before(state), Counter[Kind]()
        for position, key, offset, kind in sorted(gone):
            topic, size = key[0], self.stored[key].size(offset)
            is_expired = kind < Kind.NEEDED and self._is_beyond_limits(state, topic, position, sizes[topic])
            sizes[topic] -= size
            if kind is not Kind.FINISHED and position >= purged.get(topic, 0) and not is_expired:
                for_space[kind] += size
                allowed = max((each.allowed[kind] for each in samples if kind in each.allowed), default=0)
                left = 0 if position >= self._spared_from(node) else max(0, allowed - self._deleted[kind])
                if for_space[kind] > left:
                    same = [self.stored[each[1]].size(each[2]) for each in gone if each[3] is kind]
                    self._world.fail(
                        f"{node.config.node_id} deletes {len(same)} {kind} messages of {sum(same)} bytes, of which "
                        f"lack of space justifies {left}; nothing justifies {topic:.20}/{key[1]}/{offset}, "
                        f"after which its topic has {sizes[topic]} bytes"
                    )
                    return
                self._world.counts[DELETED[kind]] += 1
        self._deleted += for_space

    def _is_beyond_limits(self, state: BrokerState, topic: str, position: int, topic_bytes: int) -> bool:
        """Return whether the oldest message of a topic is too old, or the topic too large."""
        stored_after = self._ends[bisect_right(self._ends, position, key=lambda each: each[0]) - 1][1]
        is_old = self._world.time.now - stored_after >= hours_of(state, topic) * 3600 * (1 - DRIFT_SHARE)
        return is_old or 0 < int(state.topics.attributes_of(topic).get("reserve.bytes", 0)) < topic_bytes


def _purged_before(state: BrokerState) -> dict[str, int]:
    """Return the position of the last purge that an operator has asked for, by each topic that it covers."""
    purges = state.tables.purges.committed
    return {
        name: position for topic, position in purges.items() for name in (topic, *pop_retry_topics_of(state, topic))
    }
