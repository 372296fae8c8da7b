"""Checks what each replica shows, and what that costs on its disk, while replicas compact on their own."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final
from zlib import crc32

from broker.node import BrokerNode
from broker.storage.records import UNIT, decode_record
from chaos.sim.full.recovery_check import REOPENS
from chaos.sim.full.servers import ServerSystem
from chaos.sim.full.world import Broken, World
from dledger.limits import AHEAD, KEPT_CLOSED

SPARE_SEGMENTS: Final = KEPT_CLOSED + AHEAD + 2
"""What a disk may hold besides twice the visible bytes. Two are the active segment and one that awaits compaction."""
REPLACED: Final = "a damaged retained file was replaced"
NO_SPACE: Final = "no disk space for segments"

Visible = dict[int, tuple[str, int, int, int]]
"""The topic, queue id, offset and size of each visible message, by position."""


def visible_on(node: BrokerNode, skips: Callable[[str], bool] = lambda _topic: False) -> Visible:
    """Return a node's visible messages, but only the pinned ones of the topics that it `skips`. Raises OSError."""
    queues = node.state.queues
    found: Visible = {}
    for topic in queues.topics():
        for queue_id in queues.queues_of(topic):
            first, end = queues.offsets_of(topic, queue_id)
            units = b"" if skips(topic) else queues.units(topic, queue_id, first, end - first)
            pins = ((offset, UNIT.unpack(unit)) for offset, unit in queues.pinned(topic, queue_id).items())
            for offset, (position, size, _) in (*pins, *enumerate(UNIT.iter_unpack(units), first)):
                found[position] = topic, queue_id, offset, size
    return found


class VisibleChecker:
    """Checks that visible messages are intact, that hidden ones stay hidden, and that only faults need repairs."""

    def __init__(self, world: World, system: ServerSystem) -> None:
        self._world = world
        self._system = system
        self._compactions: dict[tuple[str, int], int] = {}
        self._checksums: dict[int, int] = {}
        self._shown: dict[int, int] = {}
        """For each position that a leader has shown and none has hidden yet, an applied index at which it did."""
        self._hidden: dict[int, int] = {}
        self._shortened: set[str] = set()
        self._short_of_space: set[str] = set()
        """The nodes that may have deleted retained files to make room for an install."""
        world.log_listeners[NO_SPACE] = lambda name, _fields: self._short_of_space.add(name)
        world.log_listeners[REPLACED] = self._repaired
        world.log_listeners[REOPENS] = partial(self._reopens, world.log_listeners[REOPENS])

    def _may_be_damaged(self, name: str) -> bool:
        is_hit = self._system.has_retained_damage or self._world.counts["flips"] > 0
        return name in self._short_of_space or (is_hit and name == self._system.victim)

    def _repaired(self, name: str, _fields: Mapping[str, Any]) -> None:
        self._world.counts["retained_repairs"] += 1
        if not self._may_be_damaged(name):
            self._world.fail(f"{name} has repaired a retained file that no fault had damaged")

    def _reopens(self, listener: Callable[..., object], name: str, fields: Mapping[str, Any]) -> None:
        listener(name, fields)
        if "retained file" in fields["reason"] and not self._may_be_damaged(name):
            self._world.fail(f"{name} cannot start from its own files: {fields['reason']}")

    def sample(self) -> None:
        """Check the nodes that serve. A node that a fault has damaged may still be unable to read."""
        for name in self._system.running():
            node = self._system.nodes[name]
            if not node.group.is_serving:
                continue
            try:
                visible = visible_on(node)
            except OSError:
                continue  # a queue file is being repaired
            now = node.group.statistics()
            self._compactions[name, self._world.machines[name].lives] = now.counters["compactions"]
            self._world.counts["compactions"] = sum(self._compactions.values())
            self._check_hidden(name, visible, now.applied_index)
            problem = self.unreadable(name, visible)
            if problem is not None and not self._may_be_damaged(name):
                self._world.fail(problem)

    def _check_hidden(self, name: str, visible: Visible, index: int) -> None:
        for position in visible.keys() & self._hidden.keys():
            if self._hidden[position] <= index:
                self._world.fail(f"{name} shows {visible[position][:3]} again, which was hidden")
        if name == self._system.leader():
            for position in self._shown.keys() - visible.keys():
                if self._shown[position] <= index:
                    self._hidden[position] = index
                    del self._shown[position]
            self._shown = dict.fromkeys(visible, index) | self._shown

    def unreadable(self, name: str, visible: Visible | None = None) -> str | None:
        """Describe a visible message that a node cannot read, or return None. A wrong content fails the run."""
        node = self._system.nodes[name]
        for position, (topic, queue_id, offset, size) in (visible or visible_on(node)).items():
            data = node.group.read(position, size)
            if data is None:
                return f"{name} cannot read its visible message {topic:.20}/{queue_id}/{offset} at {position}"
            if position not in self._checksums:
                record = decode_record(data)
                if (record.topic.decode(), record.queue_id, record.queue_offset) == (topic, queue_id, offset):
                    self._checksums[position] = crc32(data)
            if self._checksums.get(position) != crc32(data):
                self._world.fail(f"{name} has other bytes at {position} than those of {topic:.20}/{queue_id}/{offset}")
        return None

    def check(self) -> None:
        """Check that all members show the same messages, and can read them. Raises Broken."""
        nodes = {name: self._system.nodes[name] for name in self._system.members()}
        begin = max(node.state.queues.trimmed_to for node in nodes.values())  # a node may have trimmed alone
        shown = {name: {each for each in visible_on(node).items() if each[0] >= begin} for name, node in nodes.items()}
        everything = set().union(*shown.values())
        for name in nodes:
            if missing := everything - shown[name]:
                raise Broken(f"{name} does not show {min(missing)}, which another member shows")
            if (problem := self.unreadable(name)) is not None:
                raise Broken(problem)

    def excess_bytes(self, recent_from: float) -> int:
        """Return by how much a member's files exceed twice its visible bytes plus `SPARE_SEGMENTS`, or 0.

        Call this when the work queues have no lag: of their messages, only the pinned ones and those from the position
        `recent_from` on count as visible. Members compact at different times, so each must have met the bound in some
        call since the last result of 0.
        """
        excess = 0
        for name in self._system.members():
            node = self._system.nodes.get(name)
            visible = {}
            if node is not None and self._system.is_usable(name) and node.group.is_serving:
                visible = visible_on(node, node.state.holds.is_work_queue)
                visible |= {at: each for at, each in visible_on(node).items() if at >= recent_from}
            bound = 2 * sum(each[3] for each in visible.values()) + SPARE_SEGMENTS * self._world.plan.segment_bytes
            if (own := self._system.log_bytes(name).total() - bound) <= 0:
                self._shortened.add(name)
            excess = max(excess, 0 if name in self._shortened else own)
        if not excess:
            self._shortened.clear()
        return excess
