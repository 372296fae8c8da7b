"""The test oracle of a simulated cluster: cross-checks send results, queue contents and deliveries as they happen.

Every send gets a sequence number. A message's id is the number of its first send, and is stored in the message body.

If the test deliberately resends an acknowledged message, the broker must store a second copy. If a client retries after
a lost response, the broker must store only one copy.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final

from attrs import Factory, define, frozen

from broker.delay_levels import DELAYS_MS
from broker.storage.records import UNIT
from chaos.sim.full.tenant import OWN
from chaos.sim.full.world import World
from chaos.workloads.compaction import SCRATCH
from chaos.workloads.retention import EVENTS
from dledger.core.types import Role

DRIFT_SHARE: Final = 0.1
"""The tolerated clock drift, as a fraction of a duration."""
SCAN_SECONDS: Final = 0.1
"""For how long after a delayed send a step of the clock may shorten the delay, according to docs/guarantees.md."""
EARLY_SECONDS_MAX: Final = 0.25
"""How many seconds early a delayed message may arrive, on top of the tolerance for clock drift."""

IN_HANDS_SECONDS_MAX: Final = 1.0
"""The longest time that a consumer is assumed to buffer a pulled message before delivering it."""

Place = tuple[int, int]
"""A message's (queue id, queue offset) within its topic."""


@frozen
class Names:
    """The names of a run's topics and consumer group. In some runs, they are as long as the broker allows."""

    topic: str
    """The main topic, which is resized but never deleted."""
    remade: str
    """The topic that is deleted and recreated during the run."""
    group: str

    @property
    def retry(self) -> str:
        return f"%RETRY%{self.group}"

    @property
    def dead(self) -> str:
        return f"%DLQ%{self.group}"


@define(eq=False)
class Sent:
    """One send, and its outcome as far as its sender knows."""

    number: int
    kind: str = "plain"
    """One of "plain", "batch" and "delayed"."""
    level: int = 0
    """The delay level, or 0 for no delay."""
    begun_at: float = 0.0
    is_remade: bool = False
    """Whether the message is sent to the topic that the test repeatedly deletes and recreates."""
    attempts: int = 1
    copies_max: float = 1
    """How often this send may be stored. If it keeps a received message's id, each of its attempts is stored."""
    message: int = Factory(lambda self: self.number, takes_self=True)
    """The message's number, which its body holds. It is the number of the message's first send."""
    outcome: str = "waiting"
    """One of "waiting", "acknowledged", "refused" (definitely not stored) and "unknown"."""
    queue_id: int = -1
    queue_offset: int = -1
    position: int = -1
    """The message's byte position in the Raft log, or -1 if it is unknown."""
    connection: object = None
    """The leader's term and the client's connection to that leader, as a pair.

    It is set only if the leader promptly acknowledged the first attempt of the send, and is None otherwise.
    """

    @property
    def place(self) -> Place:
        return self.queue_id, self.queue_offset


@frozen
class Unread:
    """A message that a broker has added to a queue, and that the test has yet to read from the log and check."""

    topic: str
    queue_id: int
    offset: int
    position: int
    size: int
    at: float
    """The time at which a broker added the entry to its queue."""


def earliest(begun_at: float, level: int) -> float:
    """Return the earliest virtual time at which a message sent at `begun_at` with this delay level may arrive."""
    return begun_at + DELAYS_MS[level - 1] / 1000 * (1 - DRIFT_SHARE) - EARLY_SECONDS_MAX


def number_in(body: bytes) -> int:
    return int(bytes(body[:12]))


class Oracle:
    """Records what producers send, brokers store and consumers receive, and fails the run on a contradiction."""

    def __init__(
        self, world: World, names: Names, has_missed: Callable[[str, float], bool], others: Collection[str] = ()
    ) -> None:
        """Create an oracle for the topics and the consumer group in `names`.

        - `has_missed(node, time)` returns whether a node was down or lagging at any moment since `time`.
        - `others` lists additional topics to watch.

        New messages in any watched topic are added to `self.to_read`, for the caller to read and check.
        """
        self._world = world
        self._names = names
        self._read_from = {names.topic, names.remade, names.retry, names.dead, *others}
        self._has_missed = has_missed
        self.has_short_window = False
        """Whether a fault can outlast the brokers' deduplication window, so that a retry may be stored again."""
        self.sent: list[Sent] = []
        self.copies: dict[int, list[Sent]] = defaultdict(list)
        """The sends of each message, by message number. A message has several if it was deliberately sent again."""
        self.units: dict[tuple[str, int, int], bytes] = {}
        """The ConsumeQueue entry that brokers have stored at each (topic, queue id, offset). All brokers must agree."""
        self.positions: dict[tuple[str, int, int], int] = {}
        """The log position of the newest message at each (topic, queue id, offset) of the watched topics."""
        self.delivered: dict[int, int] = {}
        """The delivery count of each message."""
        self.read: dict[Place, int] = {}
        """Maps each (queue id, offset) of the main test topic to the message number that consumers read there."""
        self.consumed: dict[Place, None] = {}
        """Each (queue id, offset) of the main test topic whose message the consumer group has received."""
        self.leaders: dict[int, str] = {}
        self._led_from: list[tuple[float, str]] = []
        self.places: dict[int, dict[int, Place]] = defaultdict(dict)
        """Maps each message number to its stored copies, as {log position: (queue id, offset)}."""
        self.to_read: list[Unread] = []
        self.retried: dict[int, tuple[float, int]] = {}
        """For each message that a consumer sent back for a retry, the time and delay level of the first send-back."""
        self.rejected: dict[int, None] = {}
        self.dead: dict[int, None] = {}
        """The messages that reached the dead-letter topic."""
        self.cleared: dict[int, int] = {}
        """For each deletion of the test topic: {index of the deleting log entry: log position of the last message}."""
        self._cleared_at = 0.0
        self._misled: dict[int, int] = {}
        """For each queue of the recreated topic, the highest offset at which a consumer read an already deleted
        message."""
        self.newest_position = -1
        """The log position of the newest message that any broker has added to a queue."""

    @property
    def cleared_to(self) -> int:
        """The log position of the last message stored before the test last deleted a topic, or -1 if there is none."""
        return max(self.cleared.values(), default=-1)

    # Senders

    def begin(self, sent: Sent) -> Sent:
        sent.begun_at = self._world.time.now
        self.sent.append(sent)
        self.copies[sent.message].append(sent)
        return sent

    def acknowledged(self, sent: Sent, place: Place, position: int) -> None:
        sent.outcome, sent.position = "acknowledged", position
        sent.queue_id, sent.queue_offset = place
        if sent.kind == "delayed" or sent.is_remade:
            return
        if (self._names.topic, *place) not in self.units:
            self._world.fail(f"message {sent.message} is acknowledged at {place}, which is not committed")

    def must_be_another(self, sent: Sent) -> None:
        """Check that `sent`, a deliberate resend of an acknowledged message, got its own queue offset."""
        for other in self.copies[sent.message]:
            if other is not sent and other.outcome == "acknowledged" and other.place == sent.place:
                self._world.fail(f"message {sent.message} was sent again on purpose; both sends got {sent.place}")

    def offsets_in(self, queue_id: int) -> list[int]:
        """Return the offsets of the acknowledged sends to one queue of the main test topic, in send order."""
        return [sent.queue_offset for sent in self.sent if self.is_placed(sent) and sent.queue_id == queue_id]

    @staticmethod
    def is_placed(sent: Sent) -> bool:
        """Return whether a message was acknowledged with a queue and offset that will stay valid.

        This is never true of delayed messages, or of messages in the topic that the test deletes and recreates.
        """
        return sent.outcome == "acknowledged" and sent.kind != "delayed" and not sent.is_remade

    # Brokers

    def leads(self, node: str, role: Role, term: int) -> None:
        if role is Role.LEADER:
            former = self.leaders.setdefault(term, node)
            if former != node:
                self._world.fail(f"{former} and {node} both lead term {term}")
            self._led_from.append((self._world.time.now, node))

    def dispatched(self, node: str, topic: str, queue_id: int, max_offset: int, units: bytes, queues: int) -> None:
        """Check a broker's new consume queue entries, which must equal those of all other brokers at the same offsets.

        `units` holds the encoded entries, and `max_offset` is the offset after the last one. `queues` is the topic's
        number of queues at this point of the log.
        """
        if queue_id >= queues:
            self._world.fail(f"{node} puts a message into queue {queue_id} of {topic:.20}, which has {queues}")
        # The offsets of a recreated topic begin at 0 again. Deleting a consumer group deletes its retry topics.
        is_remade = topic in (self._names.remade, SCRATCH, EVENTS) or (
            topic.startswith("%RETRY%") and not {"delete", "rename", "replace"}.isdisjoint(self._world.plan.features)
        )
        is_remade = is_remade or OWN in topic
        first = max_offset - len(units) // UNIT.size
        for number in range(len(units) // UNIT.size):
            unit = units[number * UNIT.size : (number + 1) * UNIT.size]
            position, size, _ = UNIT.unpack(unit)
            self.newest_position = max(self.newest_position, position)
            offset = first + number
            key = (topic, queue_id, position if is_remade else offset)
            if key not in self.units and topic in self._read_from:
                self.positions[topic, queue_id, offset] = position
                # Blocking calls may have moved a node's clock ahead of world time.
                ahead = max(machine.clock.ahead for machine in self._world.machines.values())
                self.to_read.append(Unread(topic, queue_id, offset, position, size, self._world.time.now + ahead))
            if self.units.setdefault(key, unit) != unit:
                self._world.fail(f"{node} has another message at {topic:.20}/{queue_id}/{offset} than was there")

    def deleted(self, index: int) -> None:
        """Record a topic deletion at log index `index`. The test deletes only one topic, but does so repeatedly."""
        if index not in self.cleared:
            self.cleared[index] = self.newest_position
            self._cleared_at = self._world.time.now

    def found(self, unit: Unread, body: bytes, *, kept_from: int) -> None:
        """Check that a stored message is not a duplicate and, if it was delayed, did not arrive early.

        `unit` says where and when the message was stored. Earlier copies before log position `kept_from` do not count,
        because retention has deleted them and the broker cannot deduplicate against them.
        """
        number = number_in(body)
        if unit.topic == self._names.dead:
            self.dead[number] = None
            return
        if unit.topic == self._names.retry:
            self._came(unit, number, *self.retried[number])
            return
        copies, places = self.copies[number], self.places[number]
        places[unit.position] = unit.queue_id, unit.offset
        if copies[0].is_remade:
            kept_from = max(kept_from, self.cleared_to + 1)
        kept = [place for position, place in places.items() if position >= kept_from or position == unit.position]
        if len(kept) > self.copies_max(number) and not self.may_be_repeated(number, kept_from):
            self._world.fail(f"message {number} is stored at {kept[0]} and at {kept[1:]}, and was sent {len(copies)}x")
        if copies[0].kind == "delayed":
            self._came(unit, number, copies[0].begun_at, copies[0].level)

    @property
    def leader_count(self) -> int:
        """How often a node has begun to lead."""
        return len(self._led_from)

    def copies_max(self, number: int) -> float:
        """Return how many stored copies of a message its sends and their attempts explain."""
        return sum(each.copies_max for each in self.copies[number])

    def may_be_repeated(self, number: int, kept_from: int) -> bool:
        """Return whether a broker may have forgotten a message before its send was retried.

        Retention deletes a delayed message's record once it is delivered, and a full disk even earlier.
        """
        sent = self.copies[number][0]
        if self.has_short_window:
            return True
        if sent.kind != "delayed" or not kept_from:
            return False
        return 0 <= sent.position < kept_from or self._world.may_delete_needed

    def _came(self, unit: Unread, number: int, begun_at: float, level: int) -> None:
        """Check that a delayed message was not added to its queue too early.

        `number` identifies the message. It was sent at the virtual time `begun_at` with the delay level `level`, and
        reached its queue at `unit.at`.
        """
        if unit.at < earliest(begun_at, level) and not self._may_be_early(begun_at):
            self._world.fail(f"message {number} had delay level {level} but arrived after {unit.at - begun_at:.2f} s")

    def _may_be_early(self, begun_at: float) -> bool:
        """Return whether a delayed message sent at time `begun_at` may arrive early because of wrong wall clocks.

        Early delivery is possible if a node was down or lagging during the send, and later becomes leader. That node
        computes the message's age from the old leader's timestamp, so the age is wrong if their wall clocks disagree.
        A follower also takes a step of the leader's clock for its own lag, if it sees both in one scan.
        """
        before = [node for when, node in self._led_from if when <= begun_at][-1:]
        leaders = before + [node for when, node in self._led_from if when > begun_at]
        clocks = [self._world.machines[node].clock for node in leaders]
        if len(leaders) > 1 and any(0 <= at - begun_at <= SCAN_SECONDS for at in clocks[0].steps):
            return True
        dates = [clock.wall_ms() for clock in clocks]
        differ = max(dates) - min(dates) > EARLY_SECONDS_MAX * 1000 or any(clock.steps for clock in clocks)
        return differ and any(self._has_missed(node, begun_at) for node in leaders)

    # Consumers

    def got(self, place: Place, body: bytes) -> None:
        """Check a message that a consumer has read from the main test topic at `place`, a (queue id, offset).

        The same offset must always hold the same message, and a rejected send must not be delivered.
        """
        number = number_in(body)
        known = self.read.setdefault(place, number)
        if known != number:
            self._world.fail(f"queue {place[0]} showed message {known} at {place[1]}, and now {number}")
        if all(sent.outcome == "refused" for sent in self.copies[number]):
            self._world.fail(f"message {number} was definitely rejected but is delivered at {place}")

    def got_remade(self, place: Place, position: int) -> None:
        """Record that a consumer read a message from the topic that the test deletes and recreates.

        `place` is the message's (queue id, offset), and `position` is its log position.

        A partitioned follower may still serve the deleted topic. Reading from it advances the consumer's offset, so the
        consumer skips messages of the recreated topic. The oracle must not report those messages as lost.
        """
        if position <= self.cleared_to and self._world.time.now > self._cleared_at + IN_HANDS_SECONDS_MAX:
            queue_id, offset = place
            self._misled[queue_id] = max(offset, self._misled.get(queue_id, -1))

    def is_passed(self, place: Place) -> bool:
        """Return whether consumers may skip the message at `place`, a (queue id, offset) of a recreated topic.

        A partitioned follower may still serve the topic as it was before its deletion. A consumer that reads from that
        follower advances its offset, and so skips messages of the recreated topic.
        """
        return place[1] <= self._misled.get(place[0], -1)

    def handed_back(self, number: int, level: int) -> None:
        """Record that a consumer has sent message `number` back to the broker for a retry with this delay level."""
        retry = self._world.time.now, level
        # Several copies of a message may be sent back, each with its own level.
        self.retried[number] = min(self.retried.get(number, retry), retry, key=lambda each: earliest(*each))
