"""Send quotas: messages and bytes per second, for each client and each topic. There are none by default.

A send that exceeds a quota fails with OVERLOADED. Clients then slow down or try another broker.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.service import Caller, ErrorCode, Failure
from broker.token_buckets import Rate
from dledger.core.types import COUNT_MAX


class Quotas:
    """The send quotas of one node. They are enforced only while the node is the leader."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self.are_set = False
        self.client_messages = Rate()
        self.client_bytes = Rate()
        self.topic_messages = Rate()
        self.topic_bytes = Rate()
        self._rates = (self.client_messages, self.client_bytes, self.topic_messages, self.topic_bytes)
        self.rejected = {"client": 0, "topic": 0}
        """The number of rejected sends, by the kind of quota that they exceeded."""

    def change(self, client_messages: int, client_bytes: int, topic_messages: int, topic_bytes: int) -> None:
        """Set the per-second quotas. A value of 0 or less means unlimited."""
        for rate, wanted in zip(self._rates, (client_messages, client_bytes, topic_messages, topic_bytes), strict=True):
            rate.per_second = max(0, wanted)
        self.are_set = any(rate.per_second for rate in self._rates)

    def charge(self, caller: Caller, topic: str, body: bytes, *, is_batch: bool) -> Failure | None:
        """Count a send against the quotas of its client and its topic.

        If the send would exceed a quota, count nothing and return a failure.
        """
        if not self.are_set:
            return None
        client, nbytes = caller.peer, len(body)
        messages = count_messages(body) if is_batch else 1
        now = self._monotonic()
        for rate, key, units, whose, what in (
            (self.client_messages, client, messages, "client", "messages"),
            (self.client_bytes, client, nbytes, "client", "bytes"),
            (self.topic_messages, topic, messages, "topic", "messages"),
            (self.topic_bytes, topic, nbytes, "topic", "bytes"),
        ):
            if not rate.allows(key, units, now):
                return self._reject(rate, whose, what)
        self.count(caller, topic, messages, nbytes)
        return None

    def charge_copy(self, topic: str, nbytes: int) -> Failure | None:
        """Like `charge`, for a copy that the broker stores on request. It counts only towards its topic's bytes."""
        if not self.topic_bytes.allows(topic, nbytes, now := self._monotonic()):
            return self._reject(self.topic_bytes, "topic", "bytes")
        self.topic_bytes.take(topic, nbytes, now)
        return None

    def _reject(self, rate: Rate, whose: str, what: str) -> Failure:
        self.rejected[whose] += 1
        return Failure(
            ErrorCode.OVERLOADED,
            f"[QUOTA]start flow control for a while: this {whose} may send {rate.per_second} {what} a second, "
            "nothing was stored",
        )

    def client_allowance(self, caller: Caller) -> tuple[int, int]:
        """Return the (messages, bytes) that the client's quotas allow now. Report what is sent with `count`."""
        now = self._monotonic()
        return self.client_messages.allowance(caller.peer, now), self.client_bytes.allowance(caller.peer, now)

    def topic_allowance(self, topic: str) -> tuple[int, int]:
        """Return the (messages, bytes) that the topic's quotas allow now. Report what is sent with `count`."""
        now = self._monotonic()
        return self.topic_messages.allowance(topic, now), self.topic_bytes.allowance(topic, now)

    def count(self, caller: Caller, topic: str, messages: int, nbytes: int) -> None:
        """Count accepted messages against the quotas of their client and their topic."""
        now = self._monotonic()
        self.client_messages.take(caller.peer, messages, now)
        self.client_bytes.take(caller.peer, nbytes, now)
        self.topic_messages.take(topic, messages, now)
        self.topic_bytes.take(topic, nbytes, now)

    def evict(self) -> None:
        """Free the token buckets of idle clients and topics."""
        now = self._monotonic()
        for rate in self._rates:
            rate.evict(now)


def count_messages(body: bytes | memoryview) -> int:
    """Return the number of messages in a client batch, from 1 to what a log entry takes. Each begins with its size."""
    count = at = 0
    while count < COUNT_MAX and (size := int.from_bytes(body[at : at + 4])) > 4:
        at += size
        count += 1
    return max(1, count)
