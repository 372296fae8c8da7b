"""The base class of all workloads, and the context that they run in."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from random import Random
from typing import ClassVar, Final, NamedTuple, Protocol

from attrs import Factory, frozen

from chaos.history import History, Received, Sent
from quorate import Credentials
from quorate.admin import Admin
from quorate.client import Client, SendReceipt
from quorate.errors import SendFailed, SendRefused
from quorate.runtime.delay_levels import DELAY_LEVELS_TEXT, parse_levels
from quorate.runtime.env import Clock, Env

NUMBER_DIGITS: Final = 12
REBALANCE_S: Final = 5.0
OUTAGES: Final = ("partition", "silence", "disconnect", "pause")
"""The ways to cut off a `Host`. Its connections fail during a "partition", at the start of a "disconnect", and never
in a "silence", as if all brokers were frozen."""


class AccessPoint(NamedTuple):
    """Tells a workload that has its own client how to reach the cluster."""

    env: Env
    namesrv: Sequence[str]
    credentials: Credentials


class Policies(NamedTuple):
    """What the operator of the `mixed` workload does about retention and rates. See `chaos.history.Configured`.

    They need a history that reports deleted and hidden messages, as that of the simulator does.
    """

    holds_unread: bool = False
    reserve_s: float = 0.0
    rate: int = 0
    purges: bool = False
    features: tuple[str, ...] = ()
    """What happens in the `mixed`, `held`, `handlers`, `compaction` or `retention` workload. See their modules."""
    outage_s: float = 0.0
    """How long the `handlers` workload cuts off a member."""
    segment_bytes: int = 0
    disk_bytes: int = 0
    """These two scale the messages and the traffic of the `retention` workload."""
    retention_s: float = 0.0
    """The Raft group's retention time, which applies to a topic without `reserve_s`."""


class Host(Protocol):
    """A machine for one consumer. It records the consumer's `MemberChanged` and `Warned` events."""

    async def run(self, program: Callable[[Client], Awaitable[None]]) -> None:
        """Run `program` with a client, until it returns or is killed."""

    def kill(self) -> None: ...

    def cut_off(self, how: str, seconds: float, keepalive_s: float) -> None:
        """Begin one of `OUTAGES`. Connections fail after `keepalive_s` of a "partition", unless that is 0."""

    def observe(self) -> None:
        """Record now whether the consumer can reach the brokers, which is otherwise polled."""


class RaftGroups(NamedTuple):
    """Lets a workload do to a simulated cluster what no client can."""

    excess_bytes: Callable[[], int]
    """Returns by how much a log exceeds its size limit, or twice its visible bytes plus a few segments. May be 0."""
    remove: Callable[[str], None]
    """Stops a Raft group for good."""
    know_subscribers: Callable[[str], bool]
    """Returns whether each Raft group that has a held topic has learned its subscribers in the other."""
    are_listed: Callable[[], bool]
    """Returns whether the name server lists each Raft group that has a leader."""
    failures: Callable[[str], object]
    """Returns a value that changes with every election, lost forwarded gRPC call, and freeze of the given host."""


@frozen(kw_only=True)
class WorkloadContext:
    """The environment and settings of a workload, provided by the simulator or by a live run."""

    connect: Callable[[str], AbstractAsyncContextManager[Client]]
    """Opens a client with the given name, as an async context manager. Cancelling the `async with` block simulates a
    client crash, without a clean shutdown."""
    clock: Clock
    rng: Callable[[str], Random]
    """Returns the random number generator with the given name."""
    history: History
    rate: float
    """The approximate number of messages per second."""
    bytes_max: int
    """The maximum number of padding bytes in a message body. A body consists of the message number and this padding."""
    delay_levels: tuple[int, ...] = parse_levels(DELAY_LEVELS_TEXT)
    """The brokers' `messageDelayLevel`, in milliseconds."""
    are_wall_clocks_right: bool = True
    """Whether all wall clocks agree throughout the run, so that messages can be scheduled by timestamp."""
    policies: Policies = Factory(Policies)
    raft_groups: RaftGroups | None = None
    start_host: Callable[[str], Host] | None = None
    access_point: AccessPoint | None = None
    """How to reach the cluster without `connect`."""
    connect_admin: Callable[[], AbstractAsyncContextManager[Client]] | None = None
    """Opens a client with an administrator's rights. None if those of `connect` have them."""
    prefix: str = ""
    """The beginning of the name of every topic and group, which sets them apart from those of the cluster's users."""


class Workload(ABC):
    """A set of producers and consumers that exercise one feature. Topics are created on first use."""

    topics: ClassVar[tuple[str, ...]]
    """The topics that the workload sends to, without the prefix."""

    def __init__(self, context: WorkloadContext) -> None:
        self.context = context
        self.is_busy = False
        """Whether producers start new operations. Consumers run until the end regardless."""

    @property
    def topic(self) -> str:
        """The full name of the workload's first topic."""
        return self.context.prefix + self.topics[0]

    @classmethod  # noqa: B027  # most workloads need nothing
    async def prepare(cls, admin: Admin, prefix: str = "") -> None:
        """Create the topics and consumer groups that need special settings. A live run calls this before `run`."""

    @abstractmethod
    async def run(self) -> None:
        """Run all producers and consumers until cancelled."""

    async def send(
        self, name: str, message: int, sending: Awaitable[SendReceipt], *, is_placed: bool = True
    ) -> SendReceipt | None:
        """Wait for a send to complete, and record its outcome. Return the receipt, or None if the send was not
        acknowledged.

        `name` is the producer's name, `message` is the message number, and `sending` is the send to await. Pass
        `is_placed=False` if the receipt does not have the message's final queue and offset, as for a delayed message.
        """
        history = self.context.history
        try:
            receipt = await sending
        except SendRefused:
            history.add(Sent(history.now(), name, message, "refused"))
        except SendFailed as error:
            history.add(Sent(history.now(), name, message, "unknown" if error.maybe_stored else "refused"))
        else:
            queue, offset = (receipt.queue_id, receipt.queue_offset) if is_placed else (-1, -1)
            history.add(Sent(history.now(), name, message, "done", queue, offset, receipt.attempts))
            return receipt
        return None

    async def consume(self, name: str, topic: str, group: str | None = None) -> None:
        """Run one consumer until cancelled, and record what it receives. `group` defaults to `name`."""
        group = self.context.prefix + (group or name)
        history = self.context.history
        async with (
            self.context.connect(name) as client,
            client.subscribe(topic, group=group, start="first", rebalance_interval=REBALANCE_S) as inbox,
        ):
            async for message in inbox:
                queue, offset = message.queue.queue_id, message.queue_offset
                number = number_in(message.body)
                history.add(
                    Received(history.now(), name, number, group, message.topic, queue, offset, message.reconsume_times)
                )

    def body_of(self, message: int, rng: Random) -> bytes:
        """Return a body of random length that begins with the message number."""
        return b"%0*d" % (NUMBER_DIGITS, message) + b"." * rng.randrange(self.context.bytes_max + 1)


def number_in(body: bytes) -> int:
    """Return the message number at the start of a body."""
    return int(bytes(body[:NUMBER_DIGITS]))
