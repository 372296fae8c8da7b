"""Checkers for ordinary messages.

They check that messages are durable, stored once, ordered per key and all delivered, and that no unsent message
appears. They rely on the "final read": at the end of a run, every topic is read in full, which yields one `Stored`
event per message.
"""

from __future__ import annotations

from collections import defaultdict
from typing import ClassVar

from chaos.checkers.column import EMPTY, Column, Topics
from chaos.checkers.locations import Locations
from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Event, Overfull, ReadToTheEnd, Received, Removed, Sending, Sent, Stored
from quorate.remoting.codes import RETRY_TOPIC_PREFIX


class PlainMessageChecker(Checker):
    """Base class for checkers of ordinary messages. Ignores sends of half, delayed and tagged messages."""

    def __init__(self) -> None:
        super().__init__()
        self._topics = Topics()
        self._topic_of: dict[int, str] = {}
        """The topic of each message whose send is in flight."""

    def feed(self, event: Event) -> None:
        match event:
            case Sending() if not event.is_half and not event.due_in and not event.tag:
                self._topic_of[event.message] = event.topic
                self.begins(event)
            case Sent() if event.message in self._topic_of:
                self.ends(event, self._topic_of.pop(event.message))
            case Received() | Stored() if event.offset >= 0:
                self.appears(event)
            case _:
                pass

    def awaited(self) -> str | None:
        return f"message {next(iter(self._topic_of))} has no outcome yet" if self._topic_of else None

    def begins(self, event: Sending) -> None:
        """Called when a producer sends a message."""

    def ends(self, event: Sent, topic: str) -> None:
        """Called when the producer learns the outcome of a send."""

    def appears(self, event: Received | Stored) -> None:
        """Called when a consumer receives a message, or when the read of all topics at the end of the run finds it."""


class AcknowledgedIsDurable(PlainMessageChecker):
    """Checks that each acknowledged message is stored at the queue and offset that the broker told its producer."""

    name: ClassVar[str] = "acked-durable"

    def __init__(self) -> None:
        super().__init__()
        self._places = Column()
        self._acknowledged = 0
        self._is_read = False

    def feed(self, event: Event) -> None:
        self._is_read |= type(event) is ReadToTheEnd
        super().feed(event)

    def ends(self, event: Sent, topic: str) -> None:
        if event.outcome == "done":
            self._acknowledged += 1
            self._places[event.message] = self._topics.pack(topic, event.queue, event.offset)

    def appears(self, event: Received | Stored) -> None:
        acked_at = self._places[event.message]
        if type(event) is Stored and acked_at != EMPTY:
            self._places[event.message] = EMPTY
            if acked_at != self._topics.pack(event.topic, event.queue, event.offset):
                self.fail(f"message {event.message} was acknowledged at {self._topics.unpack(acked_at)}", event)

    def finish(self) -> Verdict:
        lost = self._places.rows() if self._is_read else []
        for message, place in lost:
            self.fail(f"message {message} is lost; it was acknowledged at {self._topics.unpack(place)}")
        return self.verdict(
            f"all {self._acknowledged:,} acknowledged messages are stored at their acknowledged offsets",
            {"acknowledged": self._acknowledged, "lost": len(lost)},
            has_evidence=self._is_read and self._acknowledged > 0,
        )


class NothingElseIsVisible(PlainMessageChecker):
    """Checks that every visible message comes from a send that succeeded or may have succeeded."""

    name: ClassVar[str] = "phantoms"

    def __init__(self) -> None:
        super().__init__()
        self._refused: dict[int, Sent] = {}
        self._highest = -1
        self._seen = 0

    def feed(self, event: Event) -> None:
        if type(event) is Sending:
            self._highest = max(self._highest, event.message)
        super().feed(event)

    def ends(self, event: Sent, topic: str) -> None:
        if event.outcome == "refused":
            self._refused[event.message] = event

    def appears(self, event: Received | Stored) -> None:
        self._seen += 1
        if event.message > self._highest:
            self.fail(f"message {event.message} is visible but was never sent", event)
        elif event.message in self._refused:
            self.fail(f"message {event.message} was rejected but is visible", self._refused[event.message], event)

    def finish(self) -> Verdict:
        sentence = "no unsent or rejected message was visible"
        return self.verdict(sentence, {"refused": len(self._refused)}, has_evidence=self._seen > 0)


class StoredOnce(PlainMessageChecker):
    """Checks that client retries never store a message twice. Redelivery to a consumer is allowed."""

    name: ClassVar[str] = "duplicates"

    def __init__(self) -> None:
        super().__init__()
        self._places = Locations()
        self._offsets_by_group: defaultdict[str, Column] = defaultdict(Column)
        """For each consumer group, the queue offset of each message that it has received."""
        self._received = 0
        self._again = 0

    def feed(self, event: Event) -> None:
        if type(event) is Removed:
            self._places.removed(event.message)
        super().feed(event)

    def appears(self, event: Received | Stored) -> None:
        if event.topic.startswith(RETRY_TOPIC_PREFIX):
            return  # a popped message is copied to the retry topic for redelivery
        if type(event) is Received:
            offsets = self._offsets_by_group[event.group]
            self._again += offsets[event.message] != EMPTY
            self._received += 1
            offsets[event.message] = event.offset
        is_twice = self._places.second(event)
        if is_twice:
            self.fail(is_twice, event)

    def finish(self) -> Verdict:
        sentence = f"no message is stored twice; {self._again:,} of {self._received:,} deliveries were redeliveries"
        return self.verdict(sentence, {"redelivered": self._again}, has_evidence=self._received > 0)


class OnePerOffset(PlainMessageChecker):
    """Checks that producers and consumers always see the same message at a queue offset, also across failovers."""

    name: ClassVar[str] = "offset-unique"

    def __init__(self) -> None:
        super().__init__()
        self._messages: dict[tuple[str, int], Column] = {}
        self._checked = 0

    def ends(self, event: Sent, topic: str) -> None:
        if event.outcome == "done":
            self._lies(event, topic)

    def appears(self, event: Received | Stored) -> None:
        self._lies(event, event.topic)

    def _lies(self, event: Sent | Received | Stored, topic: str) -> None:
        self._checked += 1
        column = self._messages.setdefault((topic, event.queue), Column())
        before = column[event.offset]
        column[event.offset] = event.message
        if before not in (EMPTY, event.message):
            self.fail(
                f"{topic}, queue {event.queue}, offset {event.offset} already belonged to message {before}", event
            )

    def finish(self) -> Verdict:
        return self.verdict("no offset was assigned to two messages", {}, has_evidence=self._checked > 0)


class KeyInOrder(PlainMessageChecker):
    """Checks that messages with the same sharding key are stored in one queue, in the order in which they were sent."""

    name: ClassVar[str] = "key-order"

    def __init__(self) -> None:
        super().__init__()
        self._keys: dict[int, str] = {}
        """The sharding key of each message whose send is in flight."""
        self._last: dict[str, Sent] = {}
        self._checked = 0

    def begins(self, event: Sending) -> None:
        if event.key:
            self._keys[event.message] = event.key

    def ends(self, event: Sent, topic: str) -> None:
        key = self._keys.pop(event.message, None)
        if key is None or event.outcome != "done":
            return
        before = self._last.get(key)
        self._last[key] = event
        if before is None:
            return
        self._checked += 1
        if before.queue != event.queue:
            self.fail(f"messages {before.message} and {event.message} of {key} are in two queues", before, event)
        elif before.offset >= event.offset:
            self.fail(f"message {event.message} of {key} is stored before {before.message}", before, event)

    def finish(self) -> Verdict:
        return self.verdict("messages with the same key are stored in send order", {}, has_evidence=self._checked > 0)


class GroupGetsAll(PlainMessageChecker):
    """Checks that the consumer group receives every acknowledged message."""

    name: ClassVar[str] = "delivered"

    def __init__(self) -> None:
        super().__init__()
        self._waiting: dict[int, None] = {}
        self._early: dict[int, None] = {}
        """Messages that were received before their producers got a response."""
        self._received = 0

    def feed(self, event: Event) -> None:
        super().feed(event)
        if type(event) is Removed:
            self._waiting.pop(event.message, None)
        elif type(event) is Overfull:
            self._waiting.clear()

    def ends(self, event: Sent, topic: str) -> None:
        if event.message in self._early:
            del self._early[event.message]
        elif event.outcome == "done":
            self._waiting[event.message] = None

    def appears(self, event: Received | Stored) -> None:
        if type(event) is not Received:
            return
        self._received += 1
        if event.message in self._topic_of:
            self._early[event.message] = None
        self._waiting.pop(event.message, None)

    def awaited(self) -> str | None:
        return f"message {next(iter(self._waiting))} was not received yet" if self._waiting else super().awaited()

    def finish(self) -> Verdict:
        for message in self._waiting:
            self.fail(f"message {message} never reached the consumer group")
        sentence = "consumers received every acknowledged message"
        return self.verdict(sentence, {"received": self._received}, has_evidence=self._received > 0)


PLAIN: tuple[type[Checker], ...] = (
    AcknowledgedIsDurable,
    NothingElseIsVisible,
    StoredOnce,
    OnePerOffset,
    KeyInOrder,
    GroupGetsAll,
)
