"""Responds to QUERY_CONSUMER_OFFSET with a possibly stale offset while no leader is available.

Several clients treat any error, and some also a timeout, as "no offset is stored". They then consume everything again,
or skip to the end of the queue. A stale offset is safer: at worst some messages are delivered twice. If this node has
no offset, it sends no response, because "not found" could be wrong.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.cluster.forward_server import ForwardedConnection
from broker.remoting.responses import Client, respond_later
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.errors import HeaderError
from quorate.remoting.headers import require

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.state.machine import BrokerState


def queried_queue(request: Command) -> tuple[str, str, int]:
    """Return the group, topic and queue id of a QUERY_CONSUMER_OFFSET. Raises HeaderError."""
    ext = request.ext
    return require(ext, "consumerGroup", str), require(ext, "topic", str), require(ext, "queueId", int, bits=32)


def stale_offset_response(state: BrokerState, request: Command) -> bytes | None:
    """Build a QUERY_CONSUMER_OFFSET response from this node's copy of the consumer offset, which may be stale.

    Returns None if this node has no copy.
    """
    try:
        group, topic, queue_id = queried_queue(request)
    except HeaderError as error:
        return encode_response(request, ResponseCode.SYSTEM_ERROR, {}, remark=str(error))
    if not state.raft.is_serving:
        return None  # the tables are being loaded
    offset = state.offsets.query(group, topic, queue_id)
    if offset is None or offset < 0:
        return None
    return offset_response(state, request, (group, topic, queue_id), offset)


def offset_response(state: BrokerState, request: Command, key: tuple[str, str, int], offset: int) -> bytes:
    """Build a response with a consumer offset, and the id of its latest reset if it had one."""
    return encode_response(request, ResponseCode.SUCCESS, {"offset": offset, **reset_fields(state, key)})


def reset_fields(state: BrokerState, key: tuple[str, str, int]) -> dict[str, int]:
    return {"resetId": latest} if (latest := state.tables.reset_ids.latest(key)) else {}


def respond_with_stale_offset(broker: BrokerContext, request: Command, conn: Client) -> None:
    """Respond to a consumer offset query with this node's copy of the offset, which may be stale.

    If this node has no copy, the client gets no response from it. A forwarded query is then handed back to the follower
    that forwarded it, so that the follower can retry.
    """
    response = stale_offset_response(broker.state, request)
    if response is not None:
        respond_later(broker.loop, request, conn, response)
    elif isinstance(conn, ForwardedConnection):
        conn.bounce()
