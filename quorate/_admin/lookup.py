"""Looks up stored messages by id or key."""

from __future__ import annotations

from collections.abc import Mapping

from quorate._admin.requests import AdminRequests
from quorate._session.arguments import Text, text_of
from quorate._session.compression import inflate_if_whole
from quorate.errors import RequestRefused, Unavailable
from quorate.pull import PullConsumer
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message import MessageExt, parse_offset_msg_id, unique_key_time_ms
from quorate.remoting.message_codec import decode_stored, decode_stored_many
from quorate.runtime.net import address_text

DAY_MS = 86_400_000
FOREVER_MS = 2**62
READER_GROUP = "TOOLS_CONSUMER"
"""A pull must name a consumer group. Every broker has this one, and it gets no offsets."""


def stored_reader(admin: AdminRequests) -> PullConsumer:
    """Return a consumer for tools. It leaves bodies compressed, because those of one pull may inflate to 2 GiB."""
    return PullConsumer(admin._client, READER_GROUP, inflates=False)


class MessageLookup(AdminRequests):
    """The methods of `Admin` for looking up messages."""

    async def view(self, message_id: str, *, topic: str | None = None) -> MessageExt | None:
        """Return the message with the given id, or None if there is none.

        `message_id` is the id that the broker assigned (`offset_message_id`). If `topic` is given, it may also be the
        id that the producer assigned. Raises ValueError if `topic` is omitted and the id is not in the broker's format.
        """
        try:
            host, port, offset = parse_offset_msg_id(message_id)
        except ValueError:
            if topic is None:
                raise
        else:
            address = address_text((host, port))
            try:
                response = await self.call(address, RequestCode.VIEW_MESSAGE_BY_ID, {"offset": offset, "topic": topic})
                return inflate_if_whole(decode_stored(response.body), self._client.log)
            except RequestRefused as error:
                if error.code == ResponseCode.SERVICE_NOT_AVAILABLE:
                    raise  # the message may exist, but this node cannot read it
                if topic is None:
                    return None
            except Unavailable:
                if topic is None:
                    raise
                found = await self._view_elsewhere(topic, address, offset)
                if found is not None:
                    return found
        assert topic is not None
        matches = await self._stored_by_key(topic, message_id, unique=True)
        return inflate_if_whole(matches[0], self._client.log) if matches else None

    async def _view_elsewhere(self, topic: str, stored_by: str, offset: int) -> MessageExt | None:
        """Fetch a message from another replica, because the node named in the message id is down. Returns None if the
        message is not found.

        `stored_by` is that node's address. `offset` is the message's log position, which is the same on all replicas.
        """
        route = await self.route(topic)
        for name in sorted(route.members):
            response = await self._client.call_group(
                name,
                topic,
                RequestCode.VIEW_MESSAGE_BY_ID,
                {"offset": offset, "topic": topic},
                accept=(ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR),
            )
            if response.code == ResponseCode.SUCCESS:
                message = decode_stored(response.body)
                # Another group may have a message at this offset as well.
                if message.topic == topic and message.store_host == stored_by:
                    message.broker_name = name
                    return inflate_if_whole(message, self._client.log)
        return None

    async def query_by_key(
        self,
        topic: str,
        key: Text,
        *,
        max_messages: int = 64,
        begin_ms: int = 0,
        end_ms: int = FOREVER_MS,
        unique: bool = False,
    ) -> list[MessageExt]:
        """Return the topic's messages that have `key`, oldest first. With `unique`, `key` is the producer's message id.

        Hash collisions in the brokers' index are filtered out. Raises BodyError if a response cannot be decoded.
        """
        found = await self._stored_by_key(topic, key, max_messages, begin_ms, end_ms, unique=unique)
        return [inflate_if_whole(message, self._client.log) for message in found]

    async def _stored_by_key(
        self,
        topic: str,
        key: Text,
        max_messages: int = 64,
        begin_ms: int = 0,
        end_ms: int = FOREVER_MS,
        *,
        unique: bool,
    ) -> list[MessageExt]:
        """Like `query_by_key`, but leave the bodies compressed."""
        key = text_of("a key", key)
        route = await self.route(topic)
        if unique and not begin_ms:
            made = unique_key_time_ms(key, self._client.clock.wall_ms())
            # A chosen id may only look as if it held a time, so search all times if this finds nothing.
            since_ms = max(1, made - DAY_MS) if made is not None else 0
            if since_ms and (
                recent := await self._stored_by_key(topic, key, max_messages, since_ms, end_ms, unique=True)
            ):
                return recent
        found: dict[tuple[str, int], MessageExt] = {}
        for name in sorted(route.members):
            fields = {
                "topic": topic,
                "key": key,
                "maxNum": max_messages,
                "beginTimestamp": max(0, begin_ms),
                "endTimestamp": end_ms,
                "_UNIQUE_KEY_QUERY": unique,
            }
            for message in await self._query(name, fields):
                wanted = message.unique_key == key if unique else key in message.keys.split(" ")
                if wanted and message.topic == topic:
                    message.broker_name = name
                    found[name, message.physical_offset] = message
        return sorted(found.values(), key=lambda message: (message.store_timestamp, message.physical_offset))

    async def _query(self, broker_name: str, fields: Mapping[str, object]) -> list[MessageExt]:
        """Look up messages by key in one Raft group (QUERY_MESSAGE).

        The result may include messages whose key is different but has the same hash.
        """
        response = await self._client.call_group(
            broker_name,
            str(fields["topic"]),
            RequestCode.QUERY_MESSAGE,
            fields,
            accept=(ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND),
            timeout=6.0,
        )
        return decode_stored_many(response.body) if response.code == ResponseCode.SUCCESS else []
