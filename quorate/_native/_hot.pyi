import socket
import ssl
from array import array
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, type_check_only

from quorate.runtime.tls.records import PythonRecordLayer

SOURCES: Final[int]
"""Checksum of the C sources that the extension was built from (see `sources.py`)."""

def stage(
    data: bytes | memoryview,
    at: int,
    count: int,
    base: int | None,
    pending: dict[bytes, dict[int, Any]],
) -> tuple[int, int, int, list[tuple[Any, bytes]], tuple[bytes, bytes, bytes]]:
    """Stage (index, ahead of the commit) up to `count` records from `at`, stopping at one that needs the slow path.

    Returns the number staged, the position of the next record, the last store time, the new consume queue entries by
    queue, and three packed arrays: hashes and positions for the key index, and rows for the dedup window.

    Without `base`, the log position of `data`, the records may have any positions, and a new second stops the call.
    """

def stage_entries(
    entries: list[Any], since_ms: int, pending: dict[bytes, dict[int, Any]], /
) -> tuple[tuple[int, int, int], int, int, list[tuple[Any, bytes]], tuple[bytes, bytes, bytes]]:
    """Like `stage`, for the leading log entries that can be applied as one.

    Those hold up to 64 records and no operations. Their store times ascend from `since_ms` within one second, which is
    the resolution of the key index. The result begins with the number of these entries, the number of their records,
    and how many records of the last entry need the slow path. The position is that of the first such record.
    """

def crc32(data: bytes | bytearray | memoryview, value: int = 0, /) -> int:
    """Equivalent to `zlib.crc32`."""

def add_to_filter(words: array[int], seed: int, hashes: array[int], bit: int, /) -> None:
    """Equivalent to the function of this name in broker/storage/key_filters.py. Releases the GIL."""

def cut_frames(data: bytes | bytearray | memoryview, limit: int) -> tuple[list[tuple[int, bytes, bytes]], int]:
    """Parse the leading complete frames. Return them and the position of the first incomplete or invalid frame."""

def decode_messages(
    records: bytes | memoryview, message_type: Callable[..., Any], host_text: Callable[[bytes], str]
) -> tuple[list[Any], int]:
    """Decode consecutive records like `decode_stored`, up to the first malformed one.

    Returns the messages and the number of bytes decoded. `message_type` is `MessageExt`, and `host_text` is
    `bytes_to_host`.
    """

def hash_text(text: bytes) -> int | None:
    """Like `java_hash`. Returns None for invalid UTF-8."""

def batch_identities(body: bytes, most: int) -> tuple[list[tuple[bytes, int]], int, int]:
    """Read up to `most` leading, well-formed messages of a batch.

    Returns the (UNIQ_KEY, body CRC) of each, the bytes that are left, and the sum of their `count_values`.
    """

def record_identities(
    records: bytes | memoryview, topic: bytes, queue_id: int, offset: int
) -> tuple[list[tuple[bytes, int]], list[int]]:
    """Return the (UNIQ_KEY, body CRC) and the size of the leading records that continue a queue from `offset` on."""

def intact_bytes(data: bytes, head_crc: int) -> int:
    """Equivalent to `dledger.store.verify.intact_bytes`."""

def join_frame(header: bytes, parts: list[Any], body_len: int) -> tuple[bytes, int]:
    """Join a header and body parts into a log entry's frame with both checksums. Return it and the header's CRC."""

def unfilled(nbytes: int, /) -> bytearray:
    """Allocate an uninitialized bytearray. The caller must overwrite it before anything reads it."""

@type_check_only
class EncodedSends(NamedTuple):
    """The result of `encode_sends`. One-way sends have no response, request id or dedup row."""

    sends: int
    messages: int
    needed_bytes: int
    """The space that the next send needs, if it merely did not fit."""
    postponed: list[tuple[Any, Any, int]]
    """The reads that need another call, because the log entry or a table of this call is full."""
    declined: list[tuple[Any, Any, int]]
    """The reads that have reached a send for the slow path, or another request. Each starts there."""
    reason: str
    """Why the last of them was declined (see `broker.counters`)."""
    responses: list[tuple[Any, bytes, bytes]]
    """The (caller, responses, request ids) of each read that has any."""
    units: list[tuple[Any, bytes]]
    """The new ConsumeQueue entries, by queue."""
    usage: list[tuple[Any, str, int, int]]
    """The (caller, topic, messages, bytes) to count against the quotas."""
    records: bytes
    hashes: bytes
    positions: bytes
    """With `hashes`, the packed rows for the key index."""
    dedup_rows: bytes

def encode_sends(
    node: tuple[Any, ...],
    reads: list[tuple[Any, Any, int]],
    capacity: tuple[int, int, int],
    store_ms: int,
    recent_keys: KeyTable,
    older_keys: KeyTable,
    quotas: tuple[Callable[[Any], tuple[int, int]], Callable[[str], tuple[int, int]]] | None,
    /,
) -> EncodedSends:
    """Encode the leading sends of each read as records, until the log entry's `Capacity` is used.

    `broker.produce.native` describes `node`, a `NodeTerms`, and each `Read`. No two reads may have the same caller.

    `quotas` is None if none are set. Otherwise it holds two functions, which return the (messages, bytes) that a caller
    and that a topic may send. A send beyond these amounts needs the slow path.
    """

def release_deferred(
    records: Sequence[bytes | None], is_commit: bool, store_ms: int, store_host: bytes, /
) -> list[tuple[tuple[bytes, int], bytearray] | None]:
    """Copy delayed messages, or with `is_commit` half messages, for the topic and queue to which they were sent.

    Returns a `Draft` (see broker/produce/reappend.py) for each of `records`, or None if it needs the Python path.
    """

def read_claims(records: Sequence[bytes | None], /) -> list[tuple[bytes, int, bytes] | None]:
    """Return the producer group, first log position and topic of each half message, or None if it is unusual."""

def count_signed(frames: list[Any], code: int, user: bytes, key: SigningKey, topic: bytes | None, /) -> int:
    """Return how many of the first frames have this request code, and are signed by this user with this key.

    With `topic`, they must also be sends to it. A header that needs Python's decoder ends the count.
    """

class SigningKey:
    """A user's secret key, prepared for computing request signatures."""

    def __init__(self, secret: bytes, /, *, is_portable: bool = False) -> None:
        """With `is_portable`, the key does not use the processor's SHA instructions even if they are available."""

    def sign(self, *parts: bytes) -> bytes:
        """Return the base64 text of the HMAC-SHA1 of the concatenated parts."""

class KeyTable:
    """Compact hash table from a message's dedup key to its log position. The C version of `KeyDict`."""

    def __len__(self) -> int: ...
    def __contains__(self, key: int, /) -> bool: ...
    def __setitem__(self, key: int, position: int, /) -> None: ...
    def clear(self) -> None: ...
    def get(self, key: int, /) -> int | None: ...
    def take(self, key: int, /) -> int | None: ...
    def enter(self, rows: array[int], /) -> None: ...
    def rows(self, since: int = 0, /) -> list[tuple[int, int]]: ...

class RecordLayer(PythonRecordLayer):
    """The C version of `PythonRecordLayer`. It has the same interface, but is not a subclass at run time."""

    def __init__(
        self,
        tls: Any,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        check_replies: Callable[[], None],
        want_read: type[ssl.SSLError],
        /,
    ) -> None:
        """`tls` has the `read` and `write` of an `ssl.SSLObject`. `read` raises `want_read` if it needs more input."""

class Mapped:
    """Messages in the memory-mapped log, optionally preceded by a response header. `len` gives the size in bytes."""

    def __len__(self) -> int: ...
    def is_cached(self) -> bool:
        """Return whether all messages are in the page cache, so that sending them will not block on the disk."""

    @staticmethod
    def copy(items: list[Any]) -> bytes:
        """Return the bytes that `send` would write, copied by the kernel, or b"" if the kernel cannot copy them."""

    @staticmethod
    def send(descriptor: int, items: list[Any]) -> int:
        """Send the leading items of an outbox: buffers, and objects whose `mapped` attribute is a `Mapped`.

        Returns the number of bytes sent, which is also 0 if a message cannot be read. Raises OSError.
        """

def map_messages(view: memoryview, units: bytes, base: int, end: int) -> Mapped | None:
    """Locate the messages of consume queue entries (`units`) in `view`, a map of the log from position `base`.

    Returns None if a message lies beyond `end`, or if there are too many for one system call.
    """

def pick_units(
    units: bytes, codes: frozenset[bytes] | None, count: int, total: int, messages_max: int, bytes_max: int
) -> tuple[bytes, int, int]:
    """Select consume queue entries by tag hash, within the count and size limits. The C version of `pick_each`."""

def build_pull_response(
    queue: Any,
    ahead: tuple[int, bytes] | None,
    offset: int,
    limits: tuple[int, int, frozenset[bytes] | None],
    opaque: int,
    head_end: bytes,
    view: Callable[[int, int], tuple[memoryview, int] | None],
) -> tuple[bytes, Mapped | None, bytes] | None:
    """Build the response to a pull from `offset`. Return (header, whole response, consume queue entries).

    `ahead` holds entries read ahead from the queue's files, with the offset of the first. `limits` holds the maximum
    messages and bytes, and the accepted tag hashes (None for all). `view(position, nbytes)` returns a view of the log
    and its start position. A response without messages is only a header, so its second item is None. Returns None if
    the offset is invalid or any data is unavailable.
    """

def pull_key(serialization: int, header: bytes, /) -> tuple[bytes, int, int, int] | None:
    """Split a pull's header into (cache key, opaque, queue offset, commit offset).

    The key is the header without those three numbers and without the signature; in JSON, the bytes 1 to 4 replace them.
    The JSON members of extFields are put into a fixed order. Returns None unless the header has the form that stock
    clients write.
    """

def read_appends(data: bytes, append: type[Any], reply: type[Any], entry: type[Any], /) -> list[Any] | None:
    """Decode and verify the Append and AppendReply messages of the peer protocol into the given classes.

    Returns None unless `data` consists only of such messages, complete and intact. The caller limits its size.
    """

def serve_syncs(connection: socket.socket, /) -> None:
    """Like `ThreadSyncer._serve` in quorate/runtime/syncer.py, without the GIL. Linux only."""

def read_clients(
    epoll: int,
    clients: dict[int, Any],
    buffer: memoryview,
    ahead: dict[Any, tuple[int, bytes]],
    bytes_max: int,
    head_end: bytes,
    stretch_around: Callable[[int, int], tuple[memoryview, int, int, int] | None],
) -> tuple[
    list[tuple[tuple[Any, Any, Any], Any, int, int, int, int, int]],
    tuple[tuple[Any, Any, Any], tuple[Any, ...]] | None,
    list[tuple[Any, memoryview, int]],
    list[tuple[int, memoryview | None]],
]:
    """Read ready clients into `buffer`, and serve their leading cached pulls like `build_pull_response`. Linux only.

    `clients` maps descriptors that `epoll` watches to (connection, cached pulls or None, TLS record layer or None).
    With a record layer, all I/O goes through its `receive` and `send`. Cached pulls are keyed by `pull_key`, and are
    tuples that begin with the queue, the maximum messages, the signature check (None if access control is off), the
    accepted tag hashes (None for all) and the time to wait for a message (None for no long polling).
    `ahead` has the read-ahead units. `stretch_around(start, end)` returns a view of the log, its start position, and
    the range that may be sent during this call.

    Returns four things. The last two name each client at most once, and their bytes are views of `buffer`.
    - For each pull: the `clients` value, the cached pull, the opaque, the queue offset, the commit offset, and the
      number and total size of the messages. The number is -1 if the pull got no response because it must wait.
    - The `clients` value of a socket that did not accept a response, if any, and what is left of it. That is (header,
      consume queue entries, bytes left), or with TLS the last responses as (list of copies, bytes sent).
    - (connection, bytes, 0) for each client whose remaining bytes begin with a send.
    - (descriptor, bytes) for the other clients that Python must serve. The bytes are empty at end of stream. They are
      None if the client was not read: it is unknown, its outbox is not empty, `buffer` is full, or it pulls with TLS
      while the connection's `has_memory` is false.
    """

def send_responses(responses: list[tuple[Any, bytes, bytes]], /) -> list[tuple[Any, bytes]]:
    """Send the `responses` of `EncodedSends` in order, with one write to each connection's `direct` socket.

    Returns what is left for each connection, which is everything if it has no such socket or its outbox is not empty.
    """

def pick_headers(fields: Any, names: tuple[bytes, ...], /) -> tuple[bytes | None, ...]:
    """Like `tuple(map(dict(fields).get, names))`, for a tuple of HTTP/2 headers."""

def split_send(request: bytes, /) -> tuple[bytes, bytes, bytes, int, bytes] | None:
    """Split a SendMessageRequest of one message into its shape, id, key or b"", born time in milliseconds, and body.

    Requests with the same shape differ only in those four and in their queue id. Returns None for an unusual request,
    such as one with several keys, or with an id or key that is not printable ASCII without spaces.
    """

def fits_metadata_limit(request: bytes, limit: int, field_bytes_min: int, /) -> bool:
    """Measure a SendMessageRequest as `exceeds_metadata_limit` does. Returns False for an unusual encoding too."""

def encode_delivery(
    record: bytes,
    handle: str,
    fields_of: Callable[[bytes], tuple[bytes, bytes] | None],
    md5: Callable[[bytes], bytes],
    /,
) -> bytes | None:
    """Like `MessageEncoder.encode` in broker/grpc/outgoing.py for a first delivery. Returns None for an unusual record.

    `fields_of` gets the record's shape, which is a record without body, id, keys, queue, offsets and times. It returns
    the encoded fields that follow from that, of the Message and of its SystemProperties, or None to decline.
    """
