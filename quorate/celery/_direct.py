"""Makes the first attempt of a send in the calling thread.

Passing a send to the client's thread and back costs about as much CPU time as the rest of `delay()`. Only a
stored message ends here. The client's producer repeats any other attempt with the same id, which brokers deduplicate.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final

from quorate._bridge.portal import now
from quorate._bridge.thread_events import ThreadLock
from quorate._session.compression import DEFLATE_FROM_BYTES
from quorate._session.hedging import NEXT_AFTER_S
from quorate.producer import Producer
from quorate.remoting.codes import STORED, RequestCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.errors import RemoteProtocolError
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message import (
    PROPERTY_UNIQ_KEY,
    Message,
    MessageQueue,
    UniqKeyGenerator,
    properties_to_string,
)
from quorate.remoting.pool import parse_address
from quorate.runtime.forks import close_in_children

PAUSE_S: Final = 5.0
"""How long all sends are left to the producer after a failed attempt, so that it finds the new leader."""
_READ_BYTES: Final = 4096


class DirectSender:
    """Has one blocking connection to each leader. Any thread may use it."""

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self._client = client = producer._client
        self._keys = UniqKeyGenerator(client.env.ids.salt(4), client.env.ids.pid, client.env.ids.salt(4))
        self._lock = ThreadLock()
        self._sockets: dict[str, socket.socket] = {}
        self._paused_until = 0.0

    def send(self, message: Message) -> tuple[bool, MessageQueue | None]:
        """Return whether the message is stored, and the queue that was tried, if any."""
        client = self._client
        route = client.routes.known(message.topic)
        is_plain = not client.has_tls and len(message.body) < DEFLATE_FROM_BYTES
        if not is_plain or route is None or not route.writable or now() < self._paused_until:
            return False, None
        queue = self._producer._pick(route, ())
        leader = route.leader(queue.broker_name)
        if leader is None or not self._lock.acquire(blocking=False):
            return False, None
        is_stored = False
        try:
            born_ms = client.clock.wall_ms()
            message.properties[PROPERTY_UNIQ_KEY] = self._keys.next(born_ms)
            properties = properties_to_string(message.properties)
            request = self._producer._request(
                message, RequestCode.SEND_MESSAGE_V2, message.body, queue, born_ms, properties
            )
            with suppress(OSError, RemoteProtocolError):
                response = self._exchange(leader, request)
                is_stored = response.is_response and response.code in STORED
        finally:
            if not is_stored:  # also after Ctrl-C, because the next send would read this one's response
                self._paused_until = now() + PAUSE_S
                self.close()
            self._lock.release()
        return is_stored, queue

    def _exchange(self, address: str, request: Command) -> Command:
        connection = self._sockets.get(address)
        if connection is None:
            connection = self._sockets[address] = socket.create_connection(parse_address(address), NEXT_AFTER_S)
            close_in_children(connection)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        if self._client.remoting.sign is not None:
            self._client.remoting.sign(request)
        connection.sendall(encode_command(request))
        reader = FrameReader(_READ_BYTES)
        while data := connection.recv(_READ_BYTES):
            if frames := reader.parse(data):
                return decode_frame(frames[0])
        raise ConnectionResetError

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()
