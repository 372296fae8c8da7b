"""Adds message properties, such as the message id and the cluster name, to the messages that clients send."""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from broker.peer_versions import REQUESTER_USERS_SINCE
from broker.storage.records import Facts, find_property
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX
from quorate.remoting.message import UniqKeyGenerator

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

_REPLY_TO: Final = b"REPLY_TO_CLIENT\x01"
_USER_SUFFIX: Final = re.compile(r"#user-[0-9a-f]{32}\Z")


def user_suffix(user: str) -> str:
    """Identify a user after a client id, without showing its access key to consumers."""
    return "#user-" + sha256(user.encode()).hexdigest()[:32]


def split_requester(reply_to: str) -> tuple[str, str]:
    """Return the client id in a REPLY_TO_CLIENT, and its `user_suffix` or ""."""
    found = _USER_SUFFIX.search(reply_to)
    return (reply_to, "") if found is None else (reply_to[: found.start()], found[0])


def requester_of(topic: str, properties: bytes) -> bytes | None:
    """Return the REPLY_TO_CLIENT of a request, or None for any other message and for a consumer's retry."""
    is_request = _REPLY_TO in properties and not topic.startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX))
    return find_property(properties, _REPLY_TO) if is_request else None


class PropertyCompleter:
    """Adds a message id (UNIQ_KEY) to messages that have none.

    Also provides `suffix`, the properties that the broker appends to every message.
    """

    def __init__(self, state: BrokerState) -> None:
        config = state.config
        self.suffix = (
            f"CLUSTER\x01{config.cluster}\x02MSG_REGION\x01{config.region_id}\x02"
            f"TRACE_ON\x01{'true' if config.trace_on else 'false'}\x02"
        ).encode()
        """The bytes that end the properties of every stored message."""
        self._facts = state.facts
        self._raft = state.raft
        ids = state.env.ids
        self._unique_keys = UniqKeyGenerator(state.store_host[:-4], ids.pid, ids.salt(4))
        self._wall_ms = state.env.clock.wall_ms

    def keyed(self, properties: bytes) -> tuple[bytes, bytes, Facts]:
        """Parse a send's properties, and add a generated UNIQ_KEY if there is none.

        Returns (the properties with their UNIQ_KEY, the UNIQ_KEY, `Facts`). `Facts` holds values derived from the
        properties, such as the tag hash.
        """
        # Consecutive messages usually differ only in their unique key, so the last parsed properties can be reused.
        before_key, key_start, after_key, key_end, facts = self._facts.shape
        unique = properties[key_start:key_end]
        if properties[:key_start] == before_key and properties[key_end:] == after_key and unique.isalnum():
            return properties, unique, facts
        found = self._facts.keyed(properties)
        if found is not None:
            return properties, *found
        properties, unique, rest = self.complete(properties)
        return properties, unique, self._facts.of(rest)

    def with_requester(self, topic: str, properties: bytes, user: str) -> bytes:
        """Add the sender's user to the REPLY_TO_CLIENT of a request, which the consumer copies into its reply.

        Each node reserves client ids by itself, so another user may have the same id wherever the reply arrives.
        """
        client_id = requester_of(topic, properties) if user else None
        if client_id is None or self._raft.older_members(REQUESTER_USERS_SINCE):
            return properties
        if split_requester(client_id.decode(errors="replace"))[1]:  # a service passes on another's request
            return properties
        before, pair, after = (b"\x02" + properties).rpartition(b"\x02" + _REPLY_TO + client_id)
        return b"".join((before, pair, user_suffix(user).encode(), after))[1:]

    def new_key(self) -> bytes:
        """Generate a UNIQ_KEY."""
        return self._unique_keys.next(self._wall_ms()).encode()

    def skip_keys(self, count: int) -> None:
        """Note that the C extension has derived `count` keys from the last one, by incrementing its counter."""
        self._unique_keys.skip(count)

    def complete(self, properties: bytes) -> tuple[bytes, bytes, bytes]:
        """Add a trailing separator (0x02) and a generated UNIQ_KEY to encoded properties, if these are missing.

        Returns (the completed properties, the UNIQ_KEY, the completed properties without a generated UNIQ_KEY).
        """
        if properties and properties[-1] != 2:
            properties += b"\x02"
        unique = find_property(properties, b"UNIQ_KEY\x01")
        if unique is None:
            unique = self.new_key()
            return properties + b"UNIQ_KEY\x01" + unique + b"\x02", unique, properties
        return properties, unique, properties
