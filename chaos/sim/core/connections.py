"""Models the TCP connections between simulated nodes, at the level of whole messages.

- Each node connects to every peer, and sends its requests on that connection.
- A lost packet delays all later messages in the same direction.
- A partition can be one-way.
- Each end times out on its own, so a connection can be half open.
- Connecting to a dead process is refused, while connecting to a dead machine gets no response.
- A full send queue first drops the oldest messages that carry log entries, so that heartbeats still pass.
- No message reaches a process that started after the message was sent.

If `plan.tcp` is false, the network does not behave like TCP: it drops single messages, duplicates them or replays them
much later.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from random import Random
from typing import Any, Protocol

from attrs import define, field

from chaos.sim.core.plan import Plan
from chaos.sim.core.timeline import PropertyBroken, Timeline
from chaos.sim.randomness import stream
from dledger.core.events import PeerLost, PeerUp, Receive
from dledger.core.messages import Append, AppendReply, Message, PreVoteReply, VoteReply
from dledger.transport.wire import MESSAGE_BYTES_MAX, MessageReader, decode_raft, encode_raft

CODEC_EVERY = 20
"""One message in this many is really encoded and decoded, to test the wire format. The rest travel as objects."""
REPLIES = (AppendReply, PreVoteReply, VoteReply)
USER_TIMEOUT = 2.0
RECONNECT_SECONDS_MIN = 0.02
RECONNECT_SECONDS_MAX = 1.0
SYN_SECONDS = 1.0
"""The interval at which an unanswered connection attempt is repeated."""
RTO_SECONDS = 0.2
"""The delay of the first retransmission of a lost packet. It doubles with each further loss."""
INBOX_MAX = 2000
"""The number of messages that the kernel buffers for a paused process, over all its connections."""


def through_codec(message: Message, cut: float) -> Message:
    """Encode and decode a message with the real codec. Raises PropertyBroken if the message changed.

    The bytes reach the decoder in two pieces, split at the fraction `cut` of their length.
    """
    data = b"".join(encode_raft(message))
    reader = MessageReader(MESSAGE_BYTES_MAX)
    middle = int(len(data) * cut)
    received = reader.feed(data[:middle]) + reader.feed(data[middle:])
    decoded = [decode_raft(one) for one in received]
    if len(decoded) != 1 or encode_raft(decoded[0]) != encode_raft(message) or type(decoded[0]) is not type(message):
        raise PropertyBroken(f"wire codec: it turns {message} into {decoded}")
    return decoded[0]


@define(eq=False)
class Stream:
    """One direction of a connection, with the messages that were sent and not yet read."""

    source: str
    target: str
    rng: Random
    queue: deque[Message | None] = field(factory=deque)
    owed: int = 0
    """The number of message deliveries that are postponed until a partition heals."""
    busy_until: float = 0.0
    sent: int = 0


@define(eq=False)
class Conn:
    """A simulated TCP connection, opened by the node `dialer` to the node `acceptor`."""

    dialer: str
    acceptor: str
    requests: Stream
    replies: Stream
    is_up: bool = False
    """Whether the node that opened the connection considers it open."""
    is_accepted: bool = False
    """Whether the node that accepted the connection considers it open. The two ends can disagree."""
    epoch: int = 0
    is_dialling: bool = False
    attempts: int = 0
    is_loss_reported: bool = True


class End(Protocol):
    """The interface through which the simulated network accesses a node's process."""

    @property
    def is_alive(self) -> bool: ...
    @property
    def has_power(self) -> bool: ...
    @property
    def is_paused(self) -> bool: ...
    @property
    def paused_until(self) -> float: ...
    @property
    def incarnation(self) -> int: ...
    @property
    def inbox_length(self) -> int: ...
    @property
    def chance(self) -> Random: ...

    def post(self, kind: type, *details: Any) -> None:
        """Queue an event, such as a received message, for the node's Raft core to handle."""


class Connections:
    """Delivers messages between the nodes of a group, and injects network faults."""

    def __init__(self, plan: Plan, timeline: Timeline, ends: Mapping[str, End]) -> None:
        self._plan = plan
        self._timeline = timeline
        self._ends = ends
        seed = plan.seed
        self.conns: dict[tuple[str, str], Conn] = {}
        for a in plan.targets:
            for b in plan.targets:
                if a != b:
                    self.conns[a, b] = Conn(
                        a,
                        b,
                        Stream(a, b, stream(seed, f"conn/{a}/{b}/requests")),
                        Stream(b, a, stream(seed, f"conn/{a}/{b}/replies")),
                    )
        self._cuts: dict[tuple[str, str], int] = {}
        self._slow: dict[tuple[str, str], float] = {}
        self.is_calm = False
        self.delivered = 0

    def send(self, source: str, target: str, message: Message) -> None:
        if isinstance(message, REPLIES):
            conn = self.conns[target, source]
            if not conn.is_accepted:
                return
            line = conn.replies
        else:
            conn = self.conns[source, target]
            if not conn.is_up:
                return
            if not conn.is_accepted:
                return  # the acceptor has closed its end, so the message is lost
            line = conn.requests
        plan, timeline = self._plan, self._timeline
        now = timeline.now
        line.sent += 1
        chance, jitter = line.rng.random(), line.rng.random()
        if line.sent % CODEC_EVERY == 0:
            message = through_codec(message, jitter)
        delay = plan.latency * (0.5 + jitter)
        if self._slow:
            delay += self._slow.get((source, target), 0.0) * (0.5 + jitter)
        if not self.is_calm:
            if chance < plan.late:
                # A copy is read from this connection's buffer after a newer connection exists.
                self._stray(now + delay + jitter * 1.5, line, message)
            elif not plan.tcp:
                if chance < plan.late + plan.drop:
                    return
                if chance < plan.late + plan.drop + plan.duplicate:
                    self._stray(now + delay + jitter * 0.02, line, message)
            elif chance < plan.late + plan.drop:
                delay += RTO_SECONDS * (1.0 if jitter < 0.7 else 3.0 if jitter < 0.9 else 7.0)
            if chance > 0.998:
                delay += jitter * 0.4
        if plan.bytes_per_second and isinstance(message, Append) and message.entries:
            size = sum([len(entry.frame) for entry in message.entries])
            delay += size / plan.bytes_per_second
        if len(line.queue) >= plan.buffer_messages:
            self._make_room(line)
        line.queue.append(message)
        at = max(now + delay, line.busy_until)
        line.busy_until = at
        timeline.at(at, self._deliver, conn.epoch, conn, line)

    def _make_room(self, line: Stream) -> None:
        """Make room in a full send queue by dropping the oldest Append with entries, or else the oldest message."""
        self._timeline.reached("buffer-full")
        queue = line.queue
        for number, message in enumerate(queue):
            if isinstance(message, Append) and message.entries:
                queue[number] = None
                return
        queue[0] = None

    def _stray(self, at: float, line: Stream, message: Message) -> None:
        incarnation = self._ends[line.target].incarnation
        self._timeline.at(at, self._deliver_stray, line, incarnation, message)

    def _deliver_stray(self, line: Stream, incarnation: int, message: Message) -> None:
        node = self._ends[line.target]
        if node.incarnation == incarnation and not self._cuts.get((line.source, line.target)):
            node.post(Receive, line.source, message)

    def _deliver(self, epoch: int, conn: Conn, line: Stream) -> None:
        if epoch != conn.epoch:
            return
        if self._cuts.get((line.source, line.target)):
            line.owed += 1
            return
        node = self._ends[line.target]
        if node.is_paused and node.inbox_length >= INBOX_MAX:
            self._timeline.at(node.paused_until, self._deliver, epoch, conn, line)
            return
        if not line.queue:
            return  # lost with the process that would have read it
        message = line.queue.popleft()
        if message is not None:
            self.delivered += 1
            node.post(Receive, line.source, message)

    # Faults

    def is_cut(self, a: str, b: str) -> bool:
        """Return whether either direction between two nodes is blocked, which prevents new connections."""
        return bool(self._cuts) and bool(self._cuts.get((a, b)) or self._cuts.get((b, a)))

    def cut(self, source: str, target: str) -> None:
        """Block all packets from `source` to `target`, both data and TCP acknowledgements."""
        self._cuts[source, target] = self._cuts.get((source, target), 0) + 1
        now = self._timeline.now
        for conn in (self.conns[source, target], self.conns[target, source]):
            for is_dialer in (True, False):
                rng = conn.requests.rng if is_dialer else conn.replies.rng
                noticed = now + USER_TIMEOUT + rng.random() * 0.5
                self._timeline.at(noticed, self._user_timeout, conn.epoch, conn, is_dialer)

    def slow(self, source: str, target: str, seconds: float) -> None:
        """Delay every message from `source` to `target` by about `seconds`. 0 removes the delay."""
        if seconds:
            self._slow[source, target] = seconds
        else:
            self._slow.pop((source, target), None)

    def heal(self, source: str, target: str) -> None:
        left = self._cuts.get((source, target), 0) - 1
        if left > 0:
            self._cuts[source, target] = left
            return
        self._cuts.pop((source, target), None)
        self._resume(source, target)

    def heal_all(self, names: frozenset[str]) -> None:
        """Heal all partitions between the named nodes. Also stop injecting packet loss and delay on every link."""
        self.is_calm = True
        for pair in [pair for pair in self._cuts if names.issuperset(pair)]:
            del self._cuts[pair]
        self._slow.clear()
        for conn in self.conns.values():
            if conn.dialer in names and conn.acceptor in names:
                self._resume(conn.dialer, conn.acceptor)

    def _resume(self, source: str, target: str) -> None:
        """Resume traffic after a partition: deliver the delayed messages, and reopen connections that timed out."""
        for conn, line in (
            (self.conns[source, target], self.conns[source, target].requests),
            (self.conns[target, source], self.conns[target, source].replies),
        ):
            owed, line.owed = line.owed, 0
            if owed:
                self._timeline.reached("retransmitted-after-cut")
                at = self._timeline.now + RTO_SECONDS * (0.5 + 3.0 * line.rng.random())
                line.busy_until = max(line.busy_until, at)
                for _ in range(owed):
                    self._timeline.at(at, self._deliver, conn.epoch, conn, line)
            if conn.is_up and not conn.is_accepted and not self.is_cut(source, target):
                # The connection is half open, and only now can a reset get through.
                self._timeline.at(self._timeline.now + self._plan.latency + 0.2, self._reset_heard, conn.epoch, conn)
            self._dial(conn, 0.3 * conn.requests.rng.random())

    def _user_timeout(self, epoch: int, conn: Conn, is_dialer: bool) -> None:
        if conn.epoch != epoch or not self.is_cut(conn.dialer, conn.acceptor):
            return
        if not is_dialer:
            if conn.is_accepted:
                self._stop_accepting(conn)
                if conn.is_up:
                    self._timeline.reached("half-open")
                    # If the dialer's data still reaches the acceptor, it causes a reset.
                    if not self._cuts.get((conn.acceptor, conn.dialer)):
                        self._timeline.at(
                            self._timeline.now + self._plan.latency + 0.2, self._reset_heard, conn.epoch, conn
                        )
        elif conn.is_up:
            if conn.is_accepted:
                self._timeline.reached("half-open")
            self._lost(conn)

    def _reset_heard(self, epoch: int, conn: Conn) -> None:
        if conn.epoch == epoch and conn.is_up:
            self._lost(conn)

    def _stop_accepting(self, conn: Conn) -> None:
        """Close the server side of the connection, and discard its unread requests."""
        conn.is_accepted = False
        conn.requests.queue.clear()
        conn.requests.owed = 0

    def reset(self, conn: Conn) -> None:
        """Reset a connection between two live nodes. Messages in flight are lost."""
        if conn.is_up:
            self._stop_accepting(conn)
            self._lost(conn)

    def _lost(self, conn: Conn) -> None:
        """Report a lost connection to the node that opened it, and start reconnecting at once."""
        conn.is_up = False
        conn.is_loss_reported = False
        conn.attempts = 0
        self._new_epoch(conn)
        self._ends[conn.dialer].post(PeerLost, conn.acceptor, False)
        self._dial(conn, 0.0)

    def _new_epoch(self, conn: Conn) -> None:
        conn.epoch += 1
        for line in (conn.requests, conn.replies):
            line.queue.clear()
            line.owed = 0
            line.busy_until = 0.0

    # Processes

    def node_gone(self, name: str, *, hard: bool) -> None:
        """Handle the death of the process on node `name`.

        With `hard`, its connections are closed at once. Otherwise its peers notice only when their connections time
        out.
        """
        now = self._timeline.now
        for conn in self.conns.values():
            if conn.dialer == name:
                conn.is_up = conn.is_dialling = False
                conn.is_loss_reported = True
                if hard:
                    conn.is_accepted = False
                # What the dead process sent before may still be read by the acceptor.
            elif conn.acceptor == name and conn.is_up:
                self._stop_accepting(conn)
                # Responses that were already sent arrive before the end of the stream.
                at = max(now + self._plan.latency, conn.replies.busy_until) if hard else now + USER_TIMEOUT
                self._timeline.at(at, self._end_of_stream, conn.epoch, conn)

    def _end_of_stream(self, epoch: int, conn: Conn) -> None:
        if conn.epoch == epoch and conn.is_up:
            if self._cuts.get((conn.acceptor, conn.dialer)):
                return  # the FIN is lost as well, so the user timeout has to end it
            self._lost(conn)

    def node_started(self, name: str) -> None:
        """Connect a newly started process to its peers, and its peers to it."""
        rng = self._ends[name].chance
        for conn in self.conns.values():
            if conn.dialer == name:
                self._new_epoch(conn)
                conn.is_up = conn.is_accepted = conn.is_dialling = False
                conn.attempts = 0
                conn.is_loss_reported = True
                self._dial(conn, rng.random() * 0.02)
            elif conn.acceptor == name:
                if conn.is_up:
                    # The new process does not know the old connection, so the next data on it causes a reset.
                    self._stop_accepting(conn)
                    self._timeline.at(
                        self._timeline.now + self._plan.latency + 0.15, self._reset_heard, conn.epoch, conn
                    )
                elif self._ends[conn.dialer].is_alive:
                    self._dial(conn, RECONNECT_SECONDS_MIN + rng.random() * 0.3)

    def notify_connected(self, name: str) -> None:
        """Tell the Raft core of node `name` which peers it is connected to, with one `PeerUp` event for each."""
        for conn in self.conns.values():
            if conn.dialer == name and conn.is_up:
                self._ends[name].post(PeerUp, conn.acceptor)

    def _dial(self, conn: Conn, delay: float) -> None:
        if conn.is_up or conn.is_dialling or not self._ends[conn.dialer].is_alive:
            return
        conn.is_dialling = True
        self._timeline.at(self._timeline.now + delay + 2 * self._plan.latency, self._connect, conn, conn.epoch)

    def _connect(self, conn: Conn, epoch: int) -> None:
        if conn.epoch != epoch or not conn.is_dialling:
            return
        conn.is_dialling = False
        dialer, acceptor = self._ends[conn.dialer], self._ends[conn.acceptor]
        if not dialer.is_alive or conn.is_up:
            return
        conn.attempts += 1
        jitter = 0.5 + conn.requests.rng.random()
        if self.is_cut(conn.dialer, conn.acceptor) or not acceptor.has_power:
            self._dial(conn, SYN_SECONDS * jitter)
        elif not acceptor.is_alive:
            if not conn.is_loss_reported:
                conn.is_loss_reported = True
                dialer.post(PeerLost, conn.acceptor, True)
            pause = min(RECONNECT_SECONDS_MIN * 2.0 ** min(conn.attempts, 8), RECONNECT_SECONDS_MAX)
            self._dial(conn, pause * jitter)
        elif acceptor.is_paused or dialer.is_paused:
            # The kernel accepts the connection, but the paused process does not complete the handshake.
            self._dial(conn, max(acceptor.paused_until, dialer.paused_until) - self._timeline.now + 0.01 * jitter)
        else:
            self._new_epoch(conn)
            conn.is_up = conn.is_accepted = conn.is_loss_reported = True
            conn.attempts = 0
            dialer.post(PeerUp, conn.acceptor)
