"""Sends requests to connected clients, and relays admin requests to consumers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, cast

import trio

from broker.access.service import READ
from broker.consume.clients import Session
from broker.produce.reappend import is_findable
from broker.remoting.incremental import Builders, Listing
from broker.remoting.responses import Client, failure_response, start_job
from broker.service import Caller
from broker.shares import user_of
from broker.steps import in_parts
from broker.storage.records import decode_record
from quorate._limits import FRAME_BYTES, QUERIES
from quorate.access.control import Principal
from quorate.remoting.bodies import GetConsumerStatusBody, decode_consumer_status
from quorate.remoting.codes import (
    VERSION_RESET_OFFSET_PUSH,
    VERSION_RUNNING_INFO,
    RequestCode,
    ResponseCode,
    version_name,
)
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.errors import BodyError, ConnectionLost, RequestTimeout
from quorate.remoting.fastjson import REQUEST_BUDGET
from quorate.remoting.headers import require
from quorate.remoting.message import parse_offset_msg_id
from quorate.remoting.paging import ListingTooLarge
from quorate.remoting.signature import ACCESS_KEY, SECURITY_TOKEN, SIGNATURE

if TYPE_CHECKING:
    from broker.consume.clients import Member
    from broker.context import BrokerContext

CLIENT_TIMEOUT_S: Final = 10.0
STATUS_TIMEOUT_S: Final = 3.0
"""How long to wait for each consumer to report its offsets. Admin tools give up on the whole request after 5 s."""
_ASKED_AT_ONCE: Final = 64


def connection_of(member: Caller) -> Connection:
    """Return the connection of a remoting consumer or producer.

    The client is always connected to this node itself, because the heartbeats that register clients are not forwarded.
    """
    return cast("Connection", member)


def push(member: Caller, command: Command) -> None:
    """Send a one-way request to a registered client, unless it has just disconnected or is a gRPC client."""
    if not isinstance(member, Session):
        with suppress(ConnectionLost):
            connection_of(member).send_oneway(command)


_STATUS_BUDGET: Final = REQUEST_BUDGET._replace(values=16_384)
"""Enough for the offsets of about 4,000 queues."""


class ClientCallProcessor:
    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._builders = Builders(QUERIES)

    def running_info(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_CONSUMER_RUNNING_INFO: relay the request to the consumer, and return its response unchanged."""
        ext = request.ext
        group = require(ext, "consumerGroup", str)
        client_id = require(ext, "clientId", str)
        forwarded = {"consumerGroup": group, "clientId": client_id, "jstackEnable": ext.get("jstackEnable") or "false"}
        return self._relay(request, conn, group, client_id, forwarded, b"")

    def consume_directly(self, request: Command, conn: Client) -> bytes | None:
        """Handle CONSUME_MESSAGE_DIRECTLY: send a stored message to the named consumer, to be consumed at once."""
        require(request.ext, "consumerGroup", str)
        message_id = require(request.ext, "msgId", str)
        try:
            offset = parse_offset_msg_id(message_id)[2]
        except ValueError as error:
            return encode_response(request, ResponseCode.INVALID_PARAMETER, remark=str(error))
        state = self._broker.state
        if not state.reader.is_cold(offset):
            return self._consume(
                request, conn, conn.principal, offset, state.reader.read_message(offset, is_named=True)
            )
        if start_job(self._broker.jobs, self._consume_cold, request, conn, conn.principal, offset):
            return None
        return encode_response(request, ResponseCode.SYSTEM_BUSY, remark="[OVERLOAD]too many queries wait for the disk")

    async def _consume_cold(
        self, request: Command, conn: Client, principal: Principal | None, offset: int
    ) -> bytes | None:
        record = await self._broker.state.reader.read_for_request(offset, is_named=True)
        return self._consume(request, conn, principal, offset, record)

    def _consume(
        self,
        request: Command,
        conn: Client,
        principal: Principal | None,
        offset: int,
        record: bytes | memoryview | None,
    ) -> bytes | None:
        if record is None or not is_findable(self._broker.state, record):
            remark = f"can not find message by the offset, {offset}"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        denied = self._broker.access.check_stored(principal, READ, decode_record(record), request.ext["consumerGroup"])
        if denied is not None:
            return failure_response(request, denied, {})
        # The consumer could replay the administrator's signature under another request code.
        ext = {
            name: value for name, value in request.ext.items() if name not in (ACCESS_KEY, SECURITY_TOKEN, SIGNATURE)
        }
        ext["brokerName"] = self._broker.config.broker_name
        ext.setdefault("topicSysFlag", "0")
        ext.setdefault("groupSysFlag", "0")
        return self._relay(request, conn, ext["consumerGroup"], ext.get("clientId") or "", ext, bytes(record))

    def _relay(
        self, request: Command, conn: Client, group_name: str, client_id: str, ext: dict[str, str], body: bytes
    ) -> bytes | None:
        group = self._broker.clients.consumer_group(group_name)
        member = group.find(client_id) if group is not None else None
        if member is None:
            remark = f"The Consumer <{group_name}> <{client_id}> not online"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        if member.is_grpc:
            remark = f"The Consumer <{client_id}> is a gRPC client, which does not support this request"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        if member.version < VERSION_RUNNING_INFO:
            remark = (
                f"The Consumer <{client_id}> Version <{version_name(member.version)}> too low to finish, "
                "please upgrade it to V3_1_8_SNAPSHOT"
            )
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        command = Command(code=request.code, opaque=0, ext=ext, body=body)
        if start_job(self._broker.jobs, self._call, request, conn, member, command, nbytes=len(body)):
            return None
        return encode_response(request, ResponseCode.SYSTEM_BUSY, remark="[OVERLOAD]too many calls to clients")

    async def _call(self, request: Command, conn: Client, member: Member, command: Command) -> bytes:
        try:
            response = await connection_of(member.conn).request(command, CLIENT_TIMEOUT_S)
        except RequestTimeout:
            remark = f"consumer <{member.client_id}> did not respond within {CLIENT_TIMEOUT_S:g} s"
            return encode_response(request, ResponseCode.CONSUME_MSG_TIMEOUT, remark=remark)
        except ConnectionLost as error:
            remark = f"invoke consumer <{member.client_id}> Exception: {error}"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        return encode_response(request, response.code, response.ext, body=response.body, remark=response.remark)

    def consumer_status(self, request: Command, conn: Client) -> bytes | None:
        """Handle INVOKE_BROKER_TO_GET_CONSUMER_STATUS: collect the offsets that the group's members report."""
        ext = request.ext
        topic = require(ext, "topic", str)
        group_name = require(ext, "group", str)
        wanted = ext.get("clientAddr") or ""
        group = self._broker.clients.consumer_group(group_name)
        if group is None:
            remark = f"No Any Consumer online in the consumer group: [{group_name}]"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        members = [
            member for member in group.members.values() if not member.is_grpc and wanted in ("", member.client_id)
        ]
        for member in members:
            if member.version < VERSION_RESET_OFFSET_PUSH:
                remark = f"the client does not support this feature. version={version_name(member.version)}"
                return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        ext = {"topic": topic, "group": group_name}
        if start_job(self._broker.jobs, self._ask_all, request, conn, members, ext, user_of(conn.principal)):
            return None
        return encode_response(request, ResponseCode.SYSTEM_BUSY, remark="[OVERLOAD]too many calls to clients")

    async def _ask_all(
        self, request: Command, conn: Client, members: list[Member], ext: dict[str, str], user: str
    ) -> bytes:
        listing = Listing(request, GetConsumerStatusBody(), "consumerTable")
        answers: dict[str, bytes] = {}
        room = FRAME_BYTES

        async def ask(member: Member) -> None:
            nonlocal room
            command = Command(code=RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT, opaque=0, ext=dict(ext))
            with self._noting_absence(member.client_id):
                response = await connection_of(member.conn).request(command, STATUS_TIMEOUT_S)
                if response.code == ResponseCode.SUCCESS and response.body:
                    if len(response.body) > room:
                        raise ListingTooLarge
                    room -= len(response.body)
                    answers[member.client_id] = bytes(response.body)

        # The turn bounds the memory of the answers, and the tasks, which run outside the job's time slice.
        async with self._builders.turn_of(user):
            async with trio.open_nursery() as nursery:
                for part, _pause in in_parts(members, _ASKED_AT_ONCE):
                    for member in part:
                        nursery.start_soon(ask, member)
                    await trio.lowlevel.checkpoint()
            for client_id, answer in answers.items():
                await trio.lowlevel.checkpoint()
                with self._noting_absence(client_id):
                    listing.put(client_id, decode_consumer_status(answer, _STATUS_BUDGET).message_queue_table)
        return encode_response(request, ResponseCode.SUCCESS, body=listing.rows.encode())

    @contextmanager
    def _noting_absence(self, client_id: str) -> Iterator[None]:
        try:
            yield
        except (RequestTimeout, ConnectionLost, BodyError, ListingTooLarge) as error:
            self._broker.log.info("consumer status is missing", client=client_id, reason=str(error))
