"""Handles lookups: messages by id, key or topic, pending messages, queue offsets, and raw ConsumeQueue entries."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from broker.access.service import READ
from broker.jobs import TOO_MANY_READS
from broker.monitoring.pending import PendingMessages
from broker.monitoring.search import LOG_END, Query, Search
from broker.pop.memory import STALLED_S
from broker.produce.reappend import is_findable
from broker.remoting.incremental import Builders
from broker.remoting.responses import (
    Client,
    failure_response,
    respond_later,
    respond_with,
    start_job,
)
from broker.remoting.stale_offsets import offset_response, reset_fields, respond_with_stale_offset
from broker.service import ErrorCode, Failure
from broker.shares import user_of
from broker.storage.key_index import index_key
from broker.storage.records import UNIT, decode_record, store_timestamp_of, tag_key
from broker.storage.store_times import LOWER, earliest_store_time
from quorate._limits import QUERIES
from quorate.access.control import Principal
from quorate.remoting.bodies import (
    ConsumeQueueData,
    PendingPage,
    QueryConsumeQueueResponseBody,
    SubscriptionData,
    encode_body,
)
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.headers import optional, require

if TYPE_CHECKING:
    from broker.context import BrokerContext

KEYS_PER_QUERY_MAX: Final = 64
UNIQUE_KEYS_PER_QUERY: Final = 32
TAG_INDEX: Final = "T"
"""The `indexType` of a query by tag. The other types, for keys and for unique keys, share the key index."""
QUERY_BODY_BYTES_MAX: Final = 12 * 1024 * 1024
"""Maximum bytes of messages in a query response, so that it fits into a 16 MiB frame.

If more messages match, the oldest are omitted.
"""
UNITS_PER_QUERY_MAX: Final = 1_024
FORWARDED_VIEW_BYTES: Final = 4 * 1024 * 1024
"""A view is cheap, so one user's responses could otherwise fill the connection to a follower, which all users share."""
TOO_MANY_RESPONSES: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many responses wait for a follower: try again")


def _as_many_as_fit(newest_first: Iterable[bytes | memoryview | None]) -> list[bytes]:
    """Select the newest messages that fit into one response, and return them sorted from oldest to newest."""
    found: list[bytes] = []
    total = 0
    for record in newest_first:
        if record is None:
            continue
        if total + len(record) > QUERY_BODY_BYTES_MAX:
            break
        found.append(bytes(record))
        total += len(record)
    found.reverse()
    return found


def _offset_response(request: Command, offset: int) -> bytes:
    return encode_response(request, ResponseCode.SUCCESS, {"offset": offset})


class QueryProcessor:
    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._state = broker.state
        self._queues = broker.state.queues
        self._builders = Builders(QUERIES)

    def _in_job(self, job: Any, request: Command, conn: Client, what: Any) -> bytes | None:
        """Run `job`, a query that reads from disk, in the background. Return an error response if too many jobs run."""
        user = user_of(conn.principal)

        async def in_turn(*arguments: Any) -> Any:
            async with self._builders.turn_of(user):
                return await job(*arguments)

        is_started = start_job(self._broker.jobs, in_turn, request, conn, what)
        return None if is_started else failure_response(request, TOO_MANY_READS)

    # ----------------------------------------------------------------------------------------------------- messages

    def view_message(self, request: Command, conn: Client) -> bytes | None:
        """Handle VIEW_MESSAGE_BY_ID: return the message at a physical offset."""
        offset, user = require(request.ext, "offset", int), user_of(conn.principal)
        since = self._state.env.clock.monotonic() - STALLED_S
        if user and conn.is_forwarded and self._state.raft.unsent_app_bytes(since, user) >= FORWARDED_VIEW_BYTES:
            return failure_response(request, TOO_MANY_RESPONSES, {})
        if self._state.reader.is_cold(offset):
            return self._in_job(self._view_cold, request, conn, (conn.principal, offset))
        record = self._state.reader.read_message(offset, is_named=True)
        return self._view_response(request, conn.principal, offset, None if record is None else bytes(record))

    async def _view_cold(self, request: Command, conn: Client, what: tuple[Principal | None, int]) -> bytes:
        return self._view_response(request, *what, await self._state.reader.read_for_request(what[1], is_named=True))

    def _view_response(self, request: Command, principal: Principal | None, offset: int, record: bytes | None) -> bytes:
        if record is None or not is_findable(self._state, record):
            remark = f"can not find message by the offset, {offset}"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        access = self._broker.access
        if access.is_on and (denied := access.check_stored(principal, READ, decode_record(record))) is not None:
            return failure_response(request, denied, {})
        return encode_response(request, ResponseCode.SUCCESS, body=record)

    def query_message(self, request: Command, conn: Client) -> bytes | None:
        """Handle QUERY_MESSAGE: look up a topic's messages by key or tag, and return them sorted by offset."""
        ext = request.ext
        topic = require(ext, "topic", str)
        key = require(ext, "key", str)
        wanted = require(ext, "maxNum", int)
        begin_ms = require(ext, "beginTimestamp", int)
        end_ms = require(ext, "endTimestamp", int)
        if ext.get("_UNIQUE_KEY_QUERY", "").lower() == "true":
            wanted = UNIQUE_KEYS_PER_QUERY
        elif ext.get("indexType") == TAG_INDEX:
            # The key of the previous page's oldest message ends with its position.
            last = {"lastKey": ext["lastKey"].rpartition("@")[2]} if ext.get("lastKey") else {}
            cursor, limit = optional(last, "lastKey", int, None), min(wanted, KEYS_PER_QUERY_MAX)
            query = Query(topic, "", begin_ms, end_ms, limit, cursor, False, False, tag=key)
            return self._in_job(self._query_tag, request, conn, query)
        wanted = max(1, min(wanted, KEYS_PER_QUERY_MAX))
        if self._state.tables.moves.has_any(topic, self._queues.queues_of(topic)):
            end_ms = LOG_END  # the index has the time of the move
        what = topic, key, wanted, begin_ms, end_ms
        if self._state.index.is_long or self._broker.access.is_on:
            return self._in_job(self._query_in_steps, request, conn, what)
        positions = sorted(self._state.index.lookup(*what), reverse=True)
        if any(self._state.reader.is_cold(position) for position in positions):
            return self._in_job(self._query_in_steps, request, conn, what)
        records = (self._state.reader.read_message(position) for position in positions)
        return self._query_response(request, _as_many_as_fit(records))

    async def _query_tag(self, request: Command, conn: Client, query: Query) -> bytes:
        search = Search(self._state, self._broker.access, conn.principal, query)
        await search.run()
        return self._query_response(request, _as_many_as_fit(search.records))

    async def _query_in_steps(self, request: Command, conn: Client, what: tuple[str, str, int, int, int]) -> bytes:
        """The index compares only hashes, so a chosen key can match in any topic. Such a match must have no effect."""
        topic, key, wanted, begin_ms, end_ms = what
        state, name, examined, nbytes = self._state, topic.encode(), LOG_END, 0
        records: list[bytes] = []
        pacer = state.steps.pacer(1)
        for position, is_match in state.index.scan({index_key(name, key.encode())}, LOG_END, begin_ms, end_ms):
            await pacer.add()
            if is_match and position < examined:  # a message can have the same key twice
                data, examined = await state.reader.read_for_request(position), position
                if data is not None and decode_record(data).topic == name:
                    records.append(data)
                    if len(records) == wanted or (nbytes := nbytes + len(data)) > QUERY_BODY_BYTES_MAX:
                        break  # further messages would only be omitted from the response
        return self._query_response(request, _as_many_as_fit(records))

    def _query_response(self, request: Command, found: list[bytes]) -> bytes:
        end_s = optional(request.ext, "endTimestamp", int, LOG_END) // 1000
        found = [each for each in found if is_findable(self._state, each) and store_timestamp_of(each) // 1000 <= end_s]
        index = self._state.index
        ext = {
            "indexLastUpdateTimestamp": index.last_store_timestamp if found else 0,
            "indexLastUpdatePhyoffset": index.last_physical_offset if found else 0,
        }
        if not found:
            remark = "can not find message, maybe time range not correct"
            return encode_response(request, ResponseCode.QUERY_NOT_FOUND, ext, remark=remark)
        return encode_response(request, ResponseCode.SUCCESS, ext, body=b"".join(found))

    def find_messages(self, request: Command, conn: Client) -> bytes | None:
        """Handle FIND_MESSAGES: return one page of the messages with a key, of a topic, or both.

        The body holds the stored messages. Unless the page is the last, the response's `cursor` selects the next one.
        """
        ext = request.ext
        key = optional(ext, "key", str, "")
        query = Query(
            topic=optional(ext, "topic", str, "") if key else require(ext, "topic", str),
            key=key,
            begin_ms=optional(ext, "beginTimestamp", int, 0),
            end_ms=optional(ext, "endTimestamp", int, LOG_END),
            limit=require(ext, "maxNum", int),
            cursor=optional(ext, "cursor", int, None),
            is_forward=optional(ext, "forward", bool, False),
            with_related=optional(ext, "withRelated", bool, False),
        )
        search = Search(self._state, self._broker.access, conn.principal, query)
        return self._in_job(self._find, request, conn, search)

    async def _find(self, request: Command, conn: Client, search: Search) -> bytes:
        await search.run()
        ext = {} if search.cursor is None else {"cursor": search.cursor}
        return encode_response(request, ResponseCode.SUCCESS, ext, body=b"".join(search.records))

    def list_pending(self, request: Command, conn: Client) -> bytes | None:
        """Handle LIST_PENDING_MESSAGES: return one page of the delayed messages, or of the open transactions."""
        ext = request.ext
        after = optional(ext, "afterDueMs", int, 0), optional(ext, "afterOrder", int, -1)
        may_read = partial(self._broker.access.may_read, conn.principal)
        pending = PendingMessages(self._state, may_read, after, require(ext, "maxNum", int))
        build = pending.transactions if optional(ext, "transactions", bool, False) else pending.delayed
        return self._in_job(self._list_pending, request, conn, build)

    async def _list_pending(self, request: Command, conn: Client, build: Callable[[], Awaitable[PendingPage]]) -> bytes:
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(await build()))

    # ------------------------------------------------------------------------------------------------------ offsets

    def max_offset(self, request: Command, conn: Client) -> bytes:
        topic, queue_id = self._queue_of(request)
        return encode_response(request, ResponseCode.SUCCESS, {"offset": self._queues.max_offset(topic, queue_id)})

    def min_offset(self, request: Command, conn: Client) -> bytes:
        topic, queue_id = self._queue_of(request)
        return encode_response(request, ResponseCode.SUCCESS, {"offset": self._queues.min_offset(topic, queue_id)})

    def earliest_store_time(self, request: Command, conn: Client) -> bytes:
        topic, queue_id = self._queue_of(request)
        timestamp = earliest_store_time(self._queues, topic, queue_id)
        return encode_response(request, ResponseCode.SUCCESS, {"timestamp": timestamp})

    def search_offset(self, request: Command, conn: Client) -> None:
        topic, queue_id = self._queue_of(request)
        timestamp = require(request.ext, "timestamp", int)
        if "sentAt" in request.ext:  # the client's clock may be ahead
            timestamp -= max(0, require(request.ext, "sentAt", int) - self._broker.env.clock.wall_ms())
        boundary = request.ext.get("boundaryType") or LOWER
        done = respond_with(self._broker.loop, request, conn, partial(_offset_response, request))
        self._broker.offsets.search(conn, topic, queue_id, timestamp, boundary, done)

    def query_consumer_offset(self, request: Command, conn: Client) -> None:
        """Handle QUERY_CONSUMER_OFFSET.

        Clients mistake any error for "no offset is stored". So if the lookup fails for another reason, they get a
        possibly stale offset or no response.
        """
        ext = request.ext
        group = require(ext, "consumerGroup", str)
        topic, queue_id = self._queue_of(request)
        is_held, zero_if_new = optional(ext, "isHeld", bool, False), optional(ext, "setZeroIfNotFound", bool, True)

        def done(result: int | Failure) -> None:
            if not isinstance(result, Failure):
                response = offset_response(self._broker.state, request, (group, topic, queue_id), result)
                respond_later(self._broker.loop, request, conn, response)
            elif result.code is ErrorCode.OFFSET_NOT_FOUND:
                fields = reset_fields(self._broker.state, (group, topic, queue_id))
                respond_later(self._broker.loop, request, conn, failure_response(request, result, fields))
            else:
                respond_with_stale_offset(self._broker, request, conn)

        self._broker.offsets.query(conn, group, topic, queue_id, done, is_held=is_held, zero_if_new=zero_if_new)

    def query_consume_queue(self, request: Command, conn: Client) -> bytes:
        """Handle QUERY_CONSUME_QUEUE: return raw ConsumeQueue entries, for diagnosis."""
        ext = request.ext
        topic, queue_id = self._queue_of(request)
        index = optional(ext, "index", int, 0)
        count = min(max(0, optional(ext, "count", int, 10)), UNITS_PER_QUERY_MAX)
        if not self._queues.exists(topic, queue_id):
            remark = f"{queue_id}@{topic} is not exist!"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        body = QueryConsumeQueueResponseBody(
            min_queue_index=self._queues.min_offset(topic, queue_id),
            max_queue_index=self._queues.max_offset(topic, queue_id),
        )
        group_name = ext.get("consumerGroup")
        group = self._broker.clients.consumer_group(group_name) if group_name else None
        subscription = group.subscriptions.get(topic) if group is not None else None
        if subscription is not None:
            body.subscription_data = SubscriptionData(
                topic=topic, sub_string=subscription.expression, sub_version=subscription.version
            )
        if index < body.min_queue_index or index > body.max_queue_index:
            body.queue_data = []
        else:
            units = self._queues.units(topic, queue_id, index, count)
            hashes = subscription.hashes if subscription is not None else None
            body.queue_data = [
                ConsumeQueueData(
                    physic_offset=physical_offset,
                    physic_size=size,
                    tags_code=tags_code,
                    eval=subscription is not None and (hashes is None or tag_key(tags_code) in hashes),
                )
                for physical_offset, size, tags_code in UNIT.iter_unpack(units)
            ]
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(body))

    @staticmethod
    def _queue_of(request: Command) -> tuple[str, int]:
        return require(request.ext, "topic", str), require(request.ext, "queueId", int, bits=32)
