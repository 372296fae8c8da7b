"""The request and the result of a send, independent of any wire format."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from attrs import define

from broker.produce.batch_retries import BatchSummary, summarize
from broker.produce.spent_properties import pairs_of_send
from broker.service import Callback, Caller, Done
from quorate.remoting.message import PROPERTY_CHOSEN_ID

NO_LIMIT: Final = (1 << 63) - 1
_CHOSEN_ID: Final = PROPERTY_CHOSEN_ID.encode() + b"\x01"


@define(eq=False)
class SendRequest:
    """One message, or one client batch, that a producer wants stored."""

    topic: str
    body: bytes
    """The payload. For a batch, its messages in RocketMQ's batch encoding."""
    properties: bytes = b""
    """The properties as they are stored: name, 0x01, value, 0x02, and so on."""
    queue_id: int = -1
    """A negative id lets the broker choose the queue."""
    flag: int = 0
    sys_flag: int = 0
    born_timestamp: int = 0
    reconsume_times: int = 0
    max_reconsume_times: int | None = None
    """Overrides the consumer group's redelivery limit for a send to a retry topic."""
    producer_group: str = ""
    template: str = ""
    """The template topic: if this send auto-creates its topic, the new topic copies the template's configuration."""
    template_queues: int = 0
    unit_mode: bool = False
    is_batch: bool = False
    is_oneway: bool = False
    """The producer expects no response. Such a send is not deduplicated, and completes as soon as it is appended."""
    message_type: str | None = None
    """The type that the topic must accept, such as "FIFO". None for a remoting send, which any topic accepts."""
    never_reuses_ids: bool = False
    """The producer creates a new message id for every send, so a send with a known id is always a retry."""

    @property
    def has_chosen_id(self) -> bool:
        """Whether the application chose the id of the message, or of a message in the batch."""
        return _CHOSEN_ID in self.properties


@define
class SendResult:
    """The result of a successful send, which says where its messages are stored."""

    store_host: bytes
    """The encoded address of the leader that stored the messages. With a log position, it forms a message id."""
    positions: Sequence[int]
    queue_id: int
    queue_offset: int
    """The offset of the first message."""
    unique_key: str = ""
    """The message's UNIQ_KEY. Empty for a batch."""
    recall_handle: str = ""
    """Lets the producer recall a timer message. Empty for other messages."""


class IncomingSend:
    """The state of a send while the broker processes it."""

    __slots__ = ("_batch", "_pairs", "caller", "committed", "done", "newest", "request")

    def __init__(self, caller: Caller, request: SendRequest, done: Callback[SendResult], committed: int) -> None:
        self.caller = caller
        self.request = request
        self.done = done
        self.committed = committed
        """The log position up to which entries were committed when the send arrived."""
        self.newest = NO_LIMIT
        """When checking whether this send is a retry, ignore stored messages beyond this log position."""
        self._pairs: dict[bytes, bytes] | None = None
        self._batch: BatchSummary | None = None

    @property
    def batch(self) -> BatchSummary:
        """The summary of a batch, as its producer sent it."""
        if self._batch is None:
            self._batch = summarize(self.request.body)
        return self._batch

    @property
    def pairs(self) -> dict[bytes, bytes]:
        """The message's properties as a dict. Do not modify it.

        If a consumer resends a delayed message that it received, the old delay properties are left out.
        """
        if self._pairs is None:
            self._pairs = pairs_of_send(self.request.properties)
        return self._pairs

    def complete_on_commit(self, callbacks: list[Done], result: SendResult) -> None:
        """Arrange for the send to complete with `result` once its log entry is committed.

        `callbacks` is that entry's list of completion callbacks. A one-way send completes at once.
        """
        done = self.done
        if self.request.is_oneway:
            done(result)
        else:
            callbacks.append(lambda failure: done(result if failure is None else failure))


RestartSend = Callable[[IncomingSend], None]
"""A function that processes a send from the beginning. It is called for a send that had to wait."""
