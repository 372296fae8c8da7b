"""The history of a run: the operations that clients issued and the responses that they got.

Workloads append events, and checkers read them as they arrive. An operation has an invocation event and, if the client
learns the result, an outcome event. An event's `at` field is its monotonic time, in seconds since the start of the run.
A history file has one JSON object per line.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from msgspec import Struct

Outcome = Literal["done", "refused", "unknown"]
"""The result of an operation. "unknown" means that it may have taken effect, or still may."""


class Event(Struct, tag_field="event", omit_defaults=True, frozen=True):
    at: float
    by: str
    """The name of the client, node or fault that the event is about."""


class Sending(Event, tag="sending", frozen=True):
    """Event: a test producer calls the client library's send. The body begins with the 12-digit message number."""

    message: int
    topic: str
    key: str = ""
    """The sharding key. Messages with the same key stay in order."""
    due_in: float = 0.0
    """The delay in seconds, during which the message must not be delivered."""
    is_half: bool = False
    """Whether this is a transactional (half) message, which must not be delivered until it is committed."""
    tag: str = ""


class Sent(Event, tag="sent", frozen=True):
    message: int
    outcome: Outcome
    queue: int = -1
    offset: int = -1
    attempts: int = 1
    """How many requests an acknowledged send took, if the client reports that."""

    @property
    def may_be_retried(self) -> bool:
        return self.attempts > 1 or self.outcome == "unknown"


class Deciding(Event, tag="deciding", frozen=True):
    """Event: a producer commits or rolls back a transaction, on its own or in response to a check-back."""

    message: int
    decision: Literal["commit", "roll back"]


class Decided(Event, tag="decided", frozen=True):
    """Event: a producer learns the outcome of its transaction commit or rollback.

    The outcome "refused" means that the transaction was already resolved the other way.
    """

    message: int
    outcome: Outcome


class Recalling(Event, tag="recalling", frozen=True):
    """Event: a producer asks to cancel a delayed message that is not due yet."""

    message: int


class Recalled(Event, tag="recalled", frozen=True):
    message: int
    outcome: Outcome


class Received(Event, tag="received", frozen=True):
    """Event: a consumer receives a message."""

    message: int
    group: str
    topic: str
    queue: int
    offset: int
    """The queue offset, or -1 if the consumer cannot tell where this copy of the message is stored."""
    times: int = 0
    """The redelivery count."""
    invisible_for: float = 0.0
    """With POP, how many more seconds the message is certain to stay hidden from the group's other consumers.

    This is the requested invisible time minus the duration of the POP request, so it can be 0. All messages of one POP
    response have the same timestamp `at`.
    """


class Prolonging(Event, tag="prolonging", frozen=True):
    """Event: a consumer asks to change the invisible time of a message that it has popped."""

    message: int
    group: str


class Prolonged(Event, tag="prolonged", frozen=True):
    message: int
    group: str
    outcome: Outcome
    invisible_for: float = 0.0
    """How many more seconds the message is certain to stay hidden from the group's other consumers."""


class Acknowledging(Event, tag="acknowledging", frozen=True):
    """Event: a consumer sends the acknowledgement for one message."""

    message: int
    group: str


class Acknowledged(Event, tag="acknowledged", frozen=True):
    message: int
    group: str
    outcome: Outcome
    is_retried: bool = False
    """Whether the client sent an offset commit more than once, so that an earlier attempt may still take effect."""


class Subscribed(Event, tag="subscribed", frozen=True):
    """Event: a broker has served a group's first request, so every later message is due to the group."""

    group: str


class Limited(Event, tag="limited", frozen=True):
    """Event: an operator asks to set the number of redeliveries after which a group's messages are dead letters."""

    group: str
    retries: int


class Failed(Event, tag="failed", frozen=True):
    """Event: a consumer's listener fails to process a message, which costs the message an attempt."""

    message: int
    group: str


class Interrupted(Event, tag="interrupted", frozen=True):
    """Event: any message of a group may lose one attempt, because a consumer crashes or an invisible time runs out."""

    group: str


class DeadLettered(Event, tag="dead letter", frozen=True):
    """Event: an operator finds a new dead letter."""

    message: int
    group: str


class Resent(Event, tag="resent", frozen=True):
    """Event: an operator's request to resend a dead letter, which began at the time `since`, has succeeded."""

    message: int
    group: str
    since: float


class Rewound(Event, tag="rewound", frozen=True):
    """Event: an operator's request to move a group's offset back, which began at the time `since`, has succeeded."""

    group: str
    queue: int
    offset: int
    since: float


class LagSeen(Event, tag="lag", frozen=True):
    """Event: an operator reads a group's lag, after the producers have stopped."""

    group: str
    lag: int
    is_idle: bool = False
    """Whether the group has no consumer at this moment, and no retry is delayed."""


class Removed(Event, tag="removed", frozen=True):
    """Event: retention has deleted a message from its topic, so a lagging consumer never receives it."""

    message: int


class Configured(Event, tag="configured", frozen=True):
    """Event: before the first send, an operator sets the attributes of a topic and of its consumer groups."""

    holds_unread: bool
    reserve_s: float
    """The topic's own retention time, or else the Raft group's. 0 if no message may be hidden for its age."""
    rate: int
    """Each group's limit in messages a second, or 0 for none."""


class Joined(Event, tag="joined", frozen=True):
    """Event: a consumer starts, and so has fetched nothing yet."""

    group: str


class Purging(Event, tag="purging", frozen=True):
    """Event: an operator asks to purge the topic."""


class Purged(Event, tag="purged", frozen=True):
    """Event: an operator's request to purge the topic, which began at the time `since`, has succeeded."""

    since: float


class Deployed(Event, tag="deployed", frozen=True):
    """Event: a member starts with its group's new filter, which matches these tags."""

    tags: tuple[str, ...]


class Discarded(Event, tag="discarded", frozen=True):
    """Event: an operator has purged a work queue or reset a group to its end, which gives up the tasks sent so far."""


class Hidden(Event, tag="hidden", frozen=True):
    """Event: a broker has hidden a message, because of a purge or of its topic's retention time."""

    message: int
    is_purged: bool


class Expired(Event, tag="expired", frozen=True):
    """Event: a broker has counted this many messages that retention deleted unread by a group."""

    group: str
    count: int


class Unsubscribed(Event, tag="unsubscribed", frozen=True):
    """Event: an operator asks to delete a consumer group that has no member."""

    group: str


class Dismissed(Event, tag="dismissed", frozen=True):
    """Event: an operator has dismissed a dead letter."""

    message: int
    group: str


class Settled(Event, tag="settled", frozen=True):
    """Event: the faults have ended and the busy groups have no lag, so only a few old messages are still needed."""

    is_work_queue: bool


class LogSeen(Event, tag="log", frozen=True):
    """Event: the longest log of a Raft group exceeds its limit by `excess` bytes, which may be 0."""

    excess: int


class Ended(Event, tag="ended", frozen=True):
    """Event: an operator has resent all dead letters that it could find, and does nothing more."""


class Consuming(Event, tag="consuming", frozen=True):
    """Event: the settings with which all members of the group `by` will subscribe."""

    mode: str
    """One of `chaos.checkers.handlers.MODES`."""
    retries: int
    invisible_s: float = 0.0
    buffer_bytes: int = 0


MemberChange = Literal["joined", "left", "killed", "cut off", "disconnected", "leaderless", "back"]


class MemberChanged(Event, tag="member", frozen=True):
    """Event: a consumer starts or ends, or an outage does.

    A "cut off" member reaches no broker, but still has its connections. A "leaderless" one may reach only followers.
    """

    what: MemberChange


class Holding(Event, tag="holding", frozen=True):
    """Event: a consumer has `queues` of its topic's `total`. It is recorded only in runs without outages."""

    queues: int
    total: int


class Warned(Event, tag="warned", frozen=True):
    """Event: a consumer's client logs a warning."""

    text: str


class Called(Event, tag="called", frozen=True):
    """Event: the user's function begins to handle a message or a batch."""

    messages: tuple[int, ...]
    attempts: tuple[int, ...]
    """The redelivery count of each message."""
    buffered: int = 0
    """The bytes that the subscription buffers, if they are limited."""


class Returned(Event, tag="returned", frozen=True):
    """Event: the user's function ends. It has failed if it raised an exception or was cancelled."""

    messages: tuple[int, ...]
    has_failed: bool = False


class Overfull(Event, tag="overfull", frozen=True):
    """Event: a disk was so full that brokers may have deleted undelivered transactional or delayed messages."""


class Misdated(Event, tag="misdated", frozen=True):
    """Event: a leader's wall clock has jumped, so delayed messages may arrive early.

    Only messages with a send time earlier than `before` are affected.
    """

    before: float


class Stored(Event, tag="stored", frozen=True):
    """Event: a message was found in a topic. Each topic is read in full at the end of a run."""

    message: int
    topic: str
    queue: int
    offset: int


class ReadToTheEnd(Event, tag="read to the end", frozen=True):
    """Event: a topic has been read in full at the end of a run.

    Every message in the topic now has a `Stored` event.
    """

    topic: str


class FaultsBegin(Event, tag="faults begin", frozen=True):
    """Event: the fault phase of a live run begins. Scenarios, the terminal and the report count time from here."""


class FaultBegan(Event, tag="fault began", frozen=True):
    """Event: a fault was injected. `by` is the kind of fault, such as "kill"."""

    number: int
    targets: tuple[str, ...]


class FaultEnded(Event, tag="fault ended", frozen=True):
    number: int


class Evidence(Event, tag="evidence", frozen=True):
    """Event: the test has checked whether the effect of a fault is present."""

    number: int
    is_there: bool
    what: str


class NodeChanged(Event, tag="node", frozen=True):
    """Event: a node started, exited, became leader or had a similar change. `by` is the node's name."""

    what: str
    """The kind of change: started, ready, leader, no_leader, killed, exited, ..."""
    text: str


ProgramState = Literal["up", "down"]


class ProgramChanged(Event, tag="program", frozen=True):
    """Event: a copy of one of the scenario's programs, named `by`, started or ended."""

    state: ProgramState
    text: str


class GroupSeen(Event, tag="group", frozen=True):
    """Event: the brokers report the lag of the application's group `by`, and the age of its oldest message."""

    lag: int
    age_s: float


class Judging(Event, tag="judging", frozen=True):
    """Event: a step of the application's checks begins, such as the replay."""

    text: str


class RoleSeen(Event, tag="role", frozen=True):
    """Event: a node reports its Raft role. `by` is the node's name."""

    role: str
    """One of follower, pre_candidate, candidate and leader."""
    term: int
    is_ready: bool = False
    """Whether the node is a leader that serves requests."""


class RouteSeen(Event, tag="route", frozen=True):
    """Event: a name server's route shows a new leader. `by` is the name server's name."""

    leader: str
    """The name of the leader, or empty if the name server knows none."""


class History:
    """Passes each event of a run to its listeners, such as checkers, the history file and the progress output."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began = clock()
        self._messages = 0
        self.listeners: list[Callable[[Event], object]] = []

    def now(self) -> float:
        return self._clock() - self._began

    def next_message(self) -> int:
        """Allocate a number for a new message."""
        self._messages += 1
        return self._messages

    def add(self, event: Event) -> None:
        for listener in self.listeners:
            listener(event)
