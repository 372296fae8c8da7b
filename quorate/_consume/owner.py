"""A POP consumer's side of the protocol in `broker.pop.owners`: its token, its pops, and the confirmations."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import msgspec
from attrs import Factory, define

from quorate._consume.pop import PoppedMessage
from quorate._limits import OWNER_POPS
from quorate.errors import AccessDenied, PullFailed, RequestRefused, Unavailable
from quorate.remoting.codes import RequestCode
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.remoting.pop_owners import Confirmation, Offsets

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance

CONFIRM_INTERVAL_S: Final = 10.0
"""The longest time between confirmations. It bounds how long the messages of a late response stay hidden."""


@define
class _Source:
    """A Raft group from which the consumer has popped."""

    topic: str
    """A topic whose route lists the Raft group."""
    due_at: float
    """The monotonic time of the next confirmation."""
    is_confirming: bool = False
    pending: set[int] = Factory(set)
    unreadable: set[int] = Factory(set)


class Owner:
    """Makes the brokers keep a consumer's messages for as long as its process lives."""

    def __init__(self, client: ClientInstance, group: str, invisible_s: float, max_pause_s: float) -> None:
        self._client = client
        self._clock = client.clock
        self._group = group
        self._invisible_s = invisible_s
        self.max_pause_s = max_pause_s
        self.held_s = min(invisible_s / 2, max_pause_s)
        """How long after a confirmation a broker surely keeps the messages of a silent owner."""
        self._interval_s = min(CONFIRM_INTERVAL_S, self.held_s / 2)
        self._token = client.env.ids.salt(12).hex()
        self._next_pop = 0
        self._sources: dict[str, _Source] = {}

    def attach(self) -> None:
        self._client.attachments.attach(self._token, self._invisible_s, self.max_pause_s)

    def detach(self) -> None:
        self._client.attachments.detach(self._token)

    @contextmanager
    def popping(self, broker_name: str, topic: str) -> Iterator[Mapping[str, object]]:
        """Yield the header fields of a pop. The consumer must take its messages before it awaits anything else."""
        source = self._sources.get(broker_name)
        if source is None:
            source = self._sources[broker_name] = _Source(topic, self._clock.monotonic() + self._interval_s)
        serial, self._next_pop = self._next_pop, self._next_pop + 1
        source.topic = topic
        source.pending.add(serial)
        try:
            yield {"owner": self._token, "popSerial": serial, "clientID": self._client.client_id, "takesRetries": True}
        except BaseException as error:
            source.due_at = -math.inf  # the pop may have taken messages
            if isinstance(error, PullFailed):
                source.unreadable.add(serial)
            raise
        finally:
            source.pending.remove(serial)

    def confirm_soon(self) -> None:
        for source in self._sources.values():
            source.due_at = -math.inf

    def take_due(self) -> list[str]:
        """Return the Raft groups for which the caller must now call `confirm`."""
        now, routes = self._clock.monotonic(), self._client.routes
        sources = self._sources.items()
        due = [
            name for name, each in sources if each.due_at <= now and not each.is_confirming and routes.members_of(name)
        ]
        for name in due:
            self._sources[name].is_confirming = True
        return due

    async def confirm(self, broker_name: str, messages: Sequence[PoppedMessage]) -> set[PoppedMessage] | None:
        """Tell a Raft group which of its messages the consumer has. Return those that it has lost, if known."""
        source = self._sources[broker_name]
        source.due_at = self._clock.monotonic() + self._interval_s
        queues: dict[tuple[str, int], dict[int, PoppedMessage]] = {}
        for each in messages:
            if each.is_owned:
                queues.setdefault((each.queue.topic, each.queue.queue_id), {})[each.message.queue_offset] = each
        confirmation = Confirmation(
            owner=self._token,
            messages=[(*queue, list(offsets)) for queue, offsets in queues.items()],
            next_pop=self._next_pop,
            pending_pops=list(source.pending),
            unreadable_pops=list(source.unreadable)[:OWNER_POPS],
        )
        fields, body = {"consumerGroup": self._group}, msgspec.json.encode(confirmation)
        try:
            response = await self._client.call_group(broker_name, source.topic, RequestCode.CONFIRM_OWNED, fields, body)
            self.attach()
            lost = msgspec.json.decode(response.body, type=Offsets)
            return {queues[topic, queue_id][offset] for topic, queue_id, offsets in lost for offset in offsets}
        except AccessDenied:
            self.detach()  # it cannot acknowledge its messages either; the pops report the missing right
        except Unavailable as error:
            self._client.log.debug("messages not confirmed yet", broker=broker_name, reason=str(error))
            source.due_at = -math.inf
            confirmation.unreadable_pops.clear()
        except (RequestRefused, KeyError, *DECODE_ERRORS) as error:  # also from a broker without this extension
            self._client.log.debug("messages not confirmed", broker=broker_name, reason=str(error))
        finally:
            source.is_confirming = False
            source.unreadable.difference_update(confirmation.unreadable_pops)
        return None
