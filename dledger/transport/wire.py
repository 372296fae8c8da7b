"""The wire format of the protocol between the members of a group.

Message: u32 length of what follows | u8 kind | u16 header length | header: one CBOR array | raw bytes. The raw bytes
are the on-disk frames of an Append, or the payload of an App message. They never pass through cbor2.

A connection starts with a handshake: Hello from the dialling node, Welcome from the accepting one, and Proof from the
dialling one. With a shared secret, Welcome and Proof carry an HMAC over both nonces and both identities. Until the
handshake ends, messages must be small and use a restricted subset of CBOR (`dledger.core.cbor`).

A node may know an alternate secret. Its Welcome then carries a second HMAC as raw bytes, which older nodes ignore. The
dialling node responds with a proof of a secret that both know.

Each node announces a range of protocol versions, and a connection uses the newest common one:

- 1: Raft messages, App, Ping and Pong.
- 2: adds `AppendReply.disk_ok`, SegmentsOffer, Fetch and Fetched (`dledger.recovery.fetch`), and TrimWanted.
- 3: Append and AppendReply have fixed-length headers (`append_header`).
- 4 to 6: no new messages.
- 7: a Ping carries its sender's `Health`. A Proof with the raw bytes `FOR_PROBES` opens a connection for `probes.py`.
  Adds the fetches of retained data.
- 8: TrimWanted carries a `Shortage` instead of a position. A Ping also tells up to which position its sender has disk
  space, which version 7 ignores.

In every version, a Pong may carry its sender's wall-clock time (`dledger.ages`). Releases up to 0.4.0 ignore it.
Two more fields may describe a slow clock. Releases up to 0.6.0 ignore those.

Versions 3 to 6 also signal that the node's state machine supports more log operations (`Peers.older_members`).

For compatibility with version 1 nodes, a hello begins with the sender's oldest version. The newest version comes after
the nonce, where those nodes ignore it.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Any
from zlib import crc32

import cbor2
import msgspec

from dledger.core.cbor import loads, loads_plain
from dledger.core.messages import (
    FIELDS_IN_VERSION_1,
    Append,
    AppendReply,
    Message,
    PreVote,
    PreVoteReply,
    SegmentsOffer,
    TimeoutNow,
    Vote,
    VoteReply,
)
from dledger.core.types import BODY_BYTES_MAX, BadFrame, Buffer, Entry, parse_entry
from dledger.limits import Shortage
from quorate._native import hot
from quorate.runtime.node_health import Health

PROTOCOL_VERSION = 8
PROTOCOL_VERSION_MIN = 1
RETAINED_SINCE = 7
FIXED_HEADERS_VERSION = 3
HEALTH_VERSION = 7
SHORTAGE_VERSION = 8
FOR_PROBES = b"probes"
NONCE_BYTES = 16
HANDSHAKE_BYTES_MAX = 4096
APP_BYTES_MAX = BODY_BYTES_MAX + 1024 * 1024
MESSAGE_BYTES_MAX = 12 * 1024 * 1024
LARGE_ENTRIES_VERSION = 6
OLDER_BYTES_LESS = 4 * 1024 * 1024
"""Before `LARGE_ENTRIES_VERSION`, the limits for the size of an entry and of a message are this much lower."""
NUMBER_MAX = (1 << 63) - 1
TIME_MS_MAX = 1 << 47
READ_BYTES = 1024 * 1024
LARGE_BYTES = 64 * 1024
"""If at least this many bytes of a message have yet to arrive, they are read directly into the message's buffer."""
HEAD_BYTES = 16 * 1024
"""The number of bytes to read after a large message. It is small because another large message is likely to follow, and
that one should be read directly into its own buffer."""
BUFFER_RATIO_MAX = 4
"""Limits the memory that decoded entries keep alive. Entries normally point into the receive buffer. If that buffer is
more than this many times their size, they are copied so that it can be freed."""
_HELLO_FIELDS_1 = 10

KIND_APP = 16
KIND_PING = 17
KIND_PONG = 18
KIND_FETCH = 19
KIND_FETCHED = 20
KIND_TRIM_WANTED = 21
KIND_HELLO = 32
KIND_WELCOME = 33
KIND_PROOF = 34
KIND_REFUSED = 35

_PREFIX = struct.Struct("<IBH")
_LENGTH = struct.Struct("<I")
_PREFIX_BYTES = _PREFIX.size
_LENGTH_BYTES = _LENGTH.size
_dumps = cbor2.dumps
_unfilled = bytearray if hot is None else hot.unfilled

_APPEND = struct.Struct(">BBqBqBqBqBqBq")
_REPLY = struct.Struct(">BBqBqBBqBqBqBqB")
APPEND_HEADER_BYTES = _APPEND.size
REPLY_HEADER_BYTES = _REPLY.size
_NUMBER = 0x1B  # 8 bytes follow
_FALSE = 0xF4
_TRUE = 0xF5
_ARRAY_OF_6 = 0x86
_ARRAY_OF_8 = 0x88

_RAFT_KINDS: dict[type[Any], int] = {
    PreVote: 1,
    PreVoteReply: 2,
    Vote: 3,
    VoteReply: 4,
    Append: 5,
    AppendReply: 6,
    TimeoutNow: 7,
    SegmentsOffer: 8,
}
_RAFT_TYPES = {kind: message_type for message_type, kind in _RAFT_KINDS.items()}
_KIND_APPEND = _RAFT_KINDS[Append]
_KIND_REPLY = _RAFT_KINDS[AppendReply]
_REPLY_PREFIX = _PREFIX.pack(_PREFIX_BYTES - _LENGTH_BYTES + REPLY_HEADER_BYTES, _KIND_REPLY, REPLY_HEADER_BYTES)
_SIGNATURES: dict[int, tuple[type[Any], ...]] = {
    _RAFT_KINDS[PreVote]: (int, int, int, int),
    _RAFT_KINDS[PreVoteReply]: (int, int, bool, bool, bool, bool),
    _RAFT_KINDS[Vote]: (int, int, int, int),
    _RAFT_KINDS[VoteReply]: (int, bool, bool),
    _KIND_APPEND: (int, int, int, int, int, int),
    _RAFT_KINDS[AppendReply]: (int, int, bool, int, int, int, int, bool),
    _RAFT_KINDS[TimeoutNow]: (int, int),
    _RAFT_KINDS[SegmentsOffer]: (int, int, int, int),
}
_SIGNATURES_1 = {
    _RAFT_KINDS[grown]: _SIGNATURES[_RAFT_KINDS[grown]][:count] for grown, count in FIELDS_IN_VERSION_1.items()
}


class WireError(Exception):
    """The bytes violate the peer protocol. The connection must be closed."""


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """The handshake message. It identifies the sender, and names the intended recipient in `to`. `version` is the
    oldest protocol version that the sender supports."""

    version: int
    cluster: str
    cluster_uuid: str
    group: str
    group_uuid: str
    node_id: str
    to: str
    boot: str
    segment_bytes: int
    nonce: bytes
    version_max: int = 1
    """The sender's newest protocol version. Version 1 nodes omit it."""


class FetchKind(IntEnum):
    """The kinds of request for a peer's log data. The kind determines the meaning of `Fetch.first`, `Fetch.last` and
    `Fetch.number`."""

    ENTRIES = 1
    """Fetch the entries with indexes `first` to `last`. `number` is the checksum (`head_crc`) of the requester's entry
    `first - 1`, which must match the responder's."""
    MANIFEST = 2
    """Fetch the list of the segments that hold committed entries. Has no arguments."""
    CHUNK = 3
    """Fetch `number` bytes at offset `last` of the segment that starts at position `first`. A request for 0 bytes tells
    the peer that it need no longer keep its segments for the requester."""
    CHECKPOINT = 4
    """Fetch part of the peer's checkpoint: `first` is the offset and `last` the number of bytes.

    `number` is 0 in the first request. Later requests set it to the `identity` field of the first response, so that all
    parts come from the same checkpoint.
    """
    RETAINED = 5
    """Fetch `number` bytes at offset `last` of the retained file whose id is `first`. A request for 0 bytes gets a
    manifest that lists only the intact retained files, even from a damaged log."""
    RANGES = 6
    """Fetch a block (`dledger.store.retained`) that begins with the `number` bytes at position `first`, whether they
    lie in a segment or in a retained file. The responder may add what follows them."""


class FetchStatus(IntEnum):
    OK = 0
    ABSENT = 1
    """The responder certainly lacks the entries: its log is intact there, and it never had them or has truncated
    them."""
    GONE = 2
    """The requested data has been trimmed, or replaced by a newer checkpoint."""
    DAMAGED = 3
    """The responder's own copy is damaged and awaits repair."""
    UNSURE = 4
    """The responder does not have the entries, but may have had them before a power loss, a wiped data directory or
    damage at the end of its log."""
    BUSY = 5
    """The responder cannot serve the request now; it may be retried."""


class Fetch(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A request for part of a peer's log. The response repeats `id`."""

    id: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
    kind: FetchKind
    first: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)] = 0
    last: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)] = 0
    number: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)] = 0


class Fetched(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The header of one piece of a fetch response; the data follows as raw bytes. `more` is set on all pieces but the
    last."""

    id: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
    status: FetchStatus
    more: bool = False
    crc: Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)] = 0
    """crc32 of this piece."""
    total: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)] = 0
    """The size of the whole checkpoint, if this response carries part of one. If a manifest is refused because the
    responder has trimmed alone, the position at which its log begins."""
    identity: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)] = 0
    """The checksum of the whole checkpoint, if this response carries part of one. With a manifest, the position before
    which the responder lacks messages that may be needed."""
    reason: Annotated[str, msgspec.Meta(max_length=500)] = ""


def encode(kind: int, fields: Sequence[Any], raw: Buffer = b"") -> list[Buffer]:
    """Encode a message as a list of buffers to send in order."""
    header = _dumps(fields)
    prefix = _PREFIX.pack(_PREFIX_BYTES - _LENGTH_BYTES + len(header) + len(raw), kind, len(header))
    return [prefix + header, raw] if raw else [prefix + header]


def encode_raft(message: Message, version: int = PROTOCOL_VERSION) -> list[Buffer]:
    """Encode a Raft message for the peer's protocol `version`, as a list of buffers. The frames of an Append are not
    copied."""
    is_fixed = version >= FIXED_HEADERS_VERSION
    if type(message) is Append:
        encode_fields = append_header if is_fixed else _dump_fields
        header = encode_fields(
            message.term, message.prev_index, message.prev_term, message.prev_crc, message.commit, message.seq
        )
        frames = [entry.frame for entry in message.entries]
        nbytes = _PREFIX_BYTES - _LENGTH_BYTES + len(header) + sum(map(len, frames))
        return [_PREFIX.pack(nbytes, _KIND_APPEND, len(header)) + header, *frames]
    if type(message) is AppendReply and is_fixed:
        return [_REPLY_PREFIX + reply_header(*msgspec.structs.astuple(message))]
    fields = msgspec.structs.astuple(message)
    if version == 1:
        fields = fields[: FIELDS_IN_VERSION_1.get(type(message))]
        if type(message) is SegmentsOffer:
            # The nearest equivalent in version 1 is a heartbeat that follows entries which the peer lacks. The peer
            # resets its election timer and rejects it.
            return encode_raft(Append(message.term, max(message.first_index - 1, 1), 0, 0, message.commit, message.seq))
    return encode(_RAFT_KINDS[type(message)], fields)


def _dump_fields(*fields: int) -> bytes:
    return _dumps(fields)


def append_header(term: int, prev_index: int, prev_term: int, prev_crc: int, commit: int, seq: int) -> bytes:
    """Encode the header of an Append message with a fixed length, for speed.

    The result is valid CBOR in which every integer takes 8 bytes. `struct` can therefore encode and decode it, ten
    times faster than cbor2. The variable-length headers of earlier protocol versions are still decoded by cbor2.
    """
    number = _NUMBER
    return _APPEND.pack(
        _ARRAY_OF_6, number, term, number, prev_index, number, prev_term, number, prev_crc, number, commit, number, seq
    )


def reply_header(
    term: int, seq: int, ok: bool, written: int, durable: int, hint_index: int, hint_term: int, disk_ok: bool
) -> bytes:
    """Encode the header of an AppendReply in fixed-length form (see `append_header`)."""
    number = _NUMBER
    return _REPLY.pack(
        _ARRAY_OF_8,
        number,
        term,
        number,
        seq,
        _TRUE if ok else _FALSE,
        number,
        written,
        number,
        durable,
        number,
        hint_index,
        number,
        hint_term,
        _TRUE if disk_ok else _FALSE,
    )


def read_append_header(buffer: Buffer, at: int) -> tuple[int, ...] | None:
    """Decode the fixed-length Append header at offset `at` into (term, prev_index, prev_term, prev_crc, commit, seq).

    Returns None if the header does not use the fixed-length encoding, or if a field is negative.
    """
    array, a, term, b, prev_index, c, prev_term, d, prev_crc, e, commit, f, seq = _APPEND.unpack_from(buffer, at)
    fields = term, prev_index, prev_term, prev_crc, commit, seq
    if array == _ARRAY_OF_6 and a == b == c == d == e == f == _NUMBER and min(fields) >= 0:
        return fields
    return None


def read_reply_header(buffer: Buffer, at: int) -> tuple[int, ...] | None:
    """Decode the fixed-length AppendReply header at offset `at`. This is the inverse of `reply_header`.

    Returns None if the header does not use the fixed-length encoding, or if a field is negative.
    """
    array, a, term, b, seq, ok, c, written, d, durable, e, hint_index, f, hint_term, disk_ok = _REPLY.unpack_from(
        buffer, at
    )
    if (
        array == _ARRAY_OF_8
        and a == b == c == d == e == f == _NUMBER
        and _FALSE <= ok <= _TRUE
        and _FALSE <= disk_ok <= _TRUE
        and min(term, seq, written, durable, hint_index, hint_term) >= 0
    ):
        return term, seq, ok == _TRUE, written, durable, hint_index, hint_term, disk_ok == _TRUE
    return None


def encode_trim_wanted(wanted: Shortage | int) -> list[Buffer]:
    """Encode the report of a follower whose disk is nearly full: what it lacks, or the position to trim up to."""
    return encode(KIND_TRIM_WANTED, (wanted,) if isinstance(wanted, int) else tuple(wanted))


def encode_fetch(fetch: Fetch) -> list[Buffer]:
    return encode(KIND_FETCH, msgspec.structs.astuple(fetch))


def encode_fetched(fetched: Fetched, raw: Buffer = b"") -> list[Buffer]:
    return encode(KIND_FETCHED, msgspec.structs.astuple(fetched), raw)


class Received(msgspec.Struct, frozen=True, gc=False):
    """A received message, with its header decoded and its raw bytes unparsed."""

    kind: int
    fields: Sequence[Any]
    """The header's fields. They are a tuple only if the header had the fixed-length form, in which case they are
    already validated."""
    raw: memoryview


class MessageReader:
    """Splits a byte stream into messages, without any I/O. Accepts only small messages until `end_handshake`."""

    def __init__(self, limit: int = HANDSHAKE_BYTES_MAX) -> None:
        """`limit` is the maximum message size, which bounds the memory that an unauthenticated peer can occupy."""
        self.limit = limit
        self._loads = loads_plain if limit <= HANDSHAKE_BYTES_MAX else loads
        self._begun = bytearray()
        """The buffer of an incomplete message, or of its length prefix."""
        self._remaining = memoryview(b"")
        """The unfilled part of `_begun`."""
        self.read_bytes = READ_BYTES
        """The recommended size of the next read, unless `large_buffer` is set."""

    def end_handshake(self) -> None:
        """Lift the limits on message size and CBOR types that apply during the handshake. Call this once the peer is
        authenticated."""
        self.limit = MESSAGE_BYTES_MAX
        self._loads = loads

    @property
    def large_buffer(self) -> memoryview | None:
        """Return the unfilled part of the buffer for a large message that is still arriving, or None if there is no
        such message. To avoid a copy, read directly into this buffer and then call `filled`."""
        return self._remaining if len(self._remaining) >= LARGE_BYTES else None

    def read_appends(self, data: bytes) -> list[Message] | None:
        """Decode `data` in the C extension, if it is short and consists only of complete Append and AppendReply
        messages.

        This is a fast path for `feed` followed by `decode_raft`. It returns None for any other input, or if the C
        extension is missing. The caller must then pass `data` to `feed`.
        """
        if hot is None or self._remaining or not len(data) < LARGE_BYTES <= self.limit:
            return None
        self.read_bytes = READ_BYTES
        return hot.read_appends(data, Append, AppendReply, Entry)

    def feed(self, data: Buffer) -> list[Received]:
        """Consume the next bytes of the stream, and return the messages that are now complete. Raises WireError."""
        found: list[Received] = []
        rest = memoryview(data)
        while self._remaining and rest:
            taken = min(len(rest), len(self._remaining))
            self._remaining[:taken] = rest[:taken]
            rest = rest[taken:]
            found += self.filled(taken)
        return found + self._take(rest) if rest else found

    def filled(self, nbytes: int) -> list[Received]:
        """Record that the caller has read `nbytes` directly into `large_buffer`, and return the messages that are now
        complete. Raises WireError."""
        self._remaining = self._remaining[nbytes:]
        if self._remaining:
            return []
        begun, self._begun = self._begun, bytearray()
        found = self._take(memoryview(begun))
        if len(begun) >= LARGE_BYTES:
            self.read_bytes = HEAD_BYTES  # another large one is likely to follow
        return found

    def _begin(self, data: memoryview, needed: int) -> None:
        self._begun = _unfilled(needed)
        whole = memoryview(self._begun)
        whole[: len(data)] = data
        self._remaining = whole[len(data) :]

    def _take(self, view: memoryview) -> list[Received]:
        total = len(view)
        offset = 0
        found: list[Received] = []
        needed = _LENGTH_BYTES
        while total - offset >= _LENGTH_BYTES:
            (length,) = _LENGTH.unpack_from(view, offset)
            if length > self.limit or length < _PREFIX_BYTES - _LENGTH_BYTES:
                raise WireError(f"a message of {length} bytes")
            if total - offset - _LENGTH_BYTES < length:
                needed = _LENGTH_BYTES + length
                break
            _, kind, header_len = _PREFIX.unpack_from(view, offset)
            header_start = offset + _PREFIX_BYTES
            end = offset + _LENGTH_BYTES + length
            if header_start + header_len > end:
                raise WireError("a header longer than its message")
            fields: Sequence[Any] | None = None
            if kind == _KIND_APPEND and header_len == APPEND_HEADER_BYTES:
                fields = read_append_header(view, header_start)
            elif kind == _KIND_REPLY and header_len == REPLY_HEADER_BYTES:
                fields = read_reply_header(view, header_start)
            if fields is None:
                fields = self._read_header(view[header_start : header_start + header_len])
            found.append(Received(kind, fields, view[header_start + header_len : end]))
            offset = end
        self.read_bytes = READ_BYTES
        if offset < total:
            self._begin(view[offset:], needed)
        return found

    def _read_header(self, header: memoryview) -> list[Any]:
        try:
            fields = self._loads(header)
        except ValueError as error:
            raise WireError(f"an unreadable header: {error}") from error
        if type(fields) is not list:
            raise WireError("a header that is not an array")
        return fields


def decode_raft(received: Received) -> Message:
    """Decode a Raft message, verifying the checksums of its entries. Raises WireError."""
    kind, fields = received.kind, received.fields
    if type(fields) is not tuple:
        _check_fields(kind, fields)
    if kind != _KIND_APPEND:
        if received.raw:
            raise WireError(f"a message of kind {kind} with trailing bytes")
        message: Message = _RAFT_TYPES[kind](*fields)
        return message
    raw = received.raw
    entries: list[Entry] = []
    offset = 0
    # An entry stays in memory for a while, so it must not keep a much larger receive buffer alive.
    is_copied = len(raw) < memoryview(raw.obj).nbytes // BUFFER_RATIO_MAX
    try:
        while offset < len(raw):
            entry = parse_entry(raw, offset, is_copied=is_copied)
            entries.append(entry)
            offset += len(entry.frame)
    except BadFrame as error:
        raise WireError(f"a damaged entry: {error}") from error
    return Append(fields[0], fields[1], fields[2], fields[3], fields[4], fields[5], entries)


def _check_fields(kind: int, fields: Sequence[Any]) -> None:
    """Raise WireError unless the fields have the right types and ranges for this kind of Raft message."""
    signature = _SIGNATURES.get(kind)
    if signature is None:
        raise WireError(f"a message of unknown kind {kind}")
    types = tuple(map(type, fields))
    if types != signature and types != _SIGNATURES_1.get(kind):
        raise WireError(f"a message of kind {kind} with wrong fields")
    if min(fields) < 0 or max(fields) > NUMBER_MAX:  # a larger term would not fit the metadata file
        raise WireError(f"a message of kind {kind} with a number out of range")


def decode_trim_wanted(received: Received) -> Shortage | int:
    fields = received.fields
    is_known = list(map(type, fields)) in ([int], [int, int, bool])
    if received.raw or not is_known or not all(0 <= each <= NUMBER_MAX for each in fields):
        raise WireError("an unreadable trim request")
    return Shortage(*fields) if fields[1:] else int(fields[0])


def decode_pong(received: Received) -> Sequence[int]:
    """Return the sender's `LogAges.report`, which is empty if the Pong has none."""
    for count in (3, 1):
        times = received.fields[:count]
        if len(times) == count and all(type(each) is int and 0 <= each <= TIME_MS_MAX for each in times):
            return times
    return ()


def decode_ping(received: Received) -> Health | None:
    """Return the sender's health, or None if the Ping has none that this node can read."""
    try:
        return msgspec.convert(received.fields[0], Health) if received.fields else None
    except msgspec.ValidationError:
        return None


def decode_space_end(received: Received) -> int:
    """Return the position up to which a Ping's sender has disk space, or NUMBER_MAX if the Ping does not tell."""
    end = received.fields[1] if received.fields[1:] else None
    return end if type(end) is int else NUMBER_MAX


def decode_fetch(received: Received) -> Fetch:
    if received.raw:
        raise WireError("a fetch with trailing bytes")
    try:
        return msgspec.convert(received.fields, Fetch)
    except msgspec.ValidationError as error:
        raise WireError(f"an unreadable fetch: {error}") from error


def decode_fetched(received: Received) -> Fetched:
    """Decode one piece of a fetch response, and verify its checksum. Raises WireError."""
    try:
        fetched = msgspec.convert(received.fields, Fetched)
    except msgspec.ValidationError as error:
        raise WireError(f"an unreadable fetch response: {error}") from error
    if crc32(received.raw) != fetched.crc:
        raise WireError("the bytes of a fetch response fail their checksum")
    return fetched


def decode_hello(received: Received) -> Hello:
    try:
        return msgspec.convert(received.fields, Hello)
    except msgspec.ValidationError as error:
        raise WireError(f"an unreadable hello: {error}") from error


def hello_fields(hello: Hello, version: int = PROTOCOL_VERSION) -> tuple[object, ...]:
    """Return the fields of the handshake message `hello` as a tuple, leaving out those that protocol `version` does not
    have."""
    fields = msgspec.structs.astuple(hello)
    return fields[:_HELLO_FIELDS_1] if version == 1 else fields


def agree_version(one: Hello, other: Hello) -> int | None:
    """Return the newest protocol version that both sides support, or None."""
    newest = min(one.version_max, other.version_max)
    return newest if newest >= max(one.version, other.version) else None


def prove(
    secret: bytes | None,
    role: bytes,
    hello: Hello,
    welcome: Hello,
    version: int = PROTOCOL_VERSION,
    channel: bytes = b"",
) -> bytes:
    """Return the HMAC with which the node in `role` (b"dial" or b"accept") proves that it knows the secret. Empty
    without a secret.

    The HMAC covers the handshake messages of both nodes (`hello` and `welcome`) in the agreed protocol `version`, so
    that a man in the middle cannot downgrade the protocol. It also covers `channel`, the TLS channel binding, so that
    the proof is useless on a connection to another server. Releases without TLS compute the same HMAC for b"".
    """
    if secret is None:
        return b""
    text = cbor2.dumps([role, hello_fields(hello, version), hello_fields(welcome, version)])
    return hmac.new(secret, text + channel, hashlib.sha256).digest()


def is_proof(expected: bytes, shown: object) -> bool:
    return isinstance(shown, bytes) and hmac.compare_digest(expected, shown)
