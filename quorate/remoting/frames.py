"""Parses remoting frames from a byte stream, without doing I/O.

A frame is a plain tuple of (serialization type, header bytes, body bytes). A tuple is used for speed, because one frame
is created per message.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable

import msgspec

from quorate.remoting.codes import FRAME_LIMIT_BYTES, SERIALIZE_JSON, SERIALIZE_ROCKETMQ, RequestCode
from quorate.remoting.command import Command, Int32, decode_header
from quorate.remoting.errors import RemoteProtocolError
from quorate.remoting.fastjson import DECODE_ERRORS

type Frame = tuple[int, bytes, bytes]
"""An undecoded frame: (serialization type, header, body)."""
type Buffer = bytes | bytearray | memoryview
type CutFrames = Callable[[Buffer, int], tuple[list[Frame], int]]
"""The type of a frame parser, `f(data, limit)`, which returns (frames, number of bytes consumed).

It parses some or all of the complete frames at the start of `data`. `limit` is the maximum frame size in bytes.
"""

_PREFIX = struct.Struct(">II")
_PREFIX_BYTES = 8
_unpack_prefix = _PREFIX.unpack_from
_HTTP_WORDS = (b"GET ", b"POST", b"PUT ", b"HEAD", b"DELE", b"OPTI", b"PATC", b"TRAC", b"CONN", b"PRI ", b"HTTP")


def describe_protocol(first_bytes: bytes) -> str:
    """Describe input that is not a RocketMQ frame, for a log message. Recognizes TLS, HTTP and the PROXY protocol."""
    if first_bytes[:1] == b"\x16":
        return "TLS hello on a plain-text port"
    if first_bytes[:4] in _HTTP_WORDS:
        return "HTTP request on a RocketMQ port"
    if first_bytes[:5] == b"PROXY" or first_bytes[:4] == b"\r\n\r\n":
        return "PROXY protocol header, which is not enabled"
    return "bytes that are not a RocketMQ frame"


class FrameReader:
    """Incremental frame parser for one connection.

    The length prefix is validated before the rest of a frame is buffered, so an oversized frame is rejected early.
    """

    __slots__ = ("_cut_frames", "_limit", "_needed", "_pending", "_ready", "_seen_frame", "header_limit")

    def __init__(self, limit_bytes: int = FRAME_LIMIT_BYTES, cut_frames: CutFrames | None = None) -> None:
        """Create a parser that rejects frames longer than `limit_bytes`.

        `cut_frames` is an optional faster function for parsing the complete frames at the start of a buffer.
        """
        self._limit = limit_bytes
        self.header_limit = limit_bytes
        """The longest header that is accepted. `cut_frames` stops at any header that a server might reject."""
        self._cut_frames = cut_frames
        self._pending = bytearray()
        self._needed = _PREFIX_BYTES
        self._seen_frame = False
        self._ready: list[Frame] = []

    @property
    def pending_bytes(self) -> int:
        """Number of buffered bytes of an incomplete frame."""
        return len(self._pending)

    @property
    def frame_bytes(self) -> int:
        """The size of the incomplete frame, once its prefix has arrived."""
        return self._needed

    def discard(self) -> None:
        """Free the buffer of an incomplete frame. Do not use this FrameReader afterwards."""
        self._pending = bytearray()

    def feed(self, data: bytes) -> None:
        """Parse `data` and store the frames that are now complete. `take` returns them."""
        self._ready += self.parse(data)

    def take(self) -> list[Frame]:
        """Return the frames that `feed` has parsed since the last `take`, in order."""
        ready = self._ready
        self._ready = []
        return ready

    def offer(self, data: Buffer, consume: Callable[[memoryview], int]) -> Buffer:
        """Let `consume` handle leading frames of `data` before they are parsed. Pass the result to `parse` next.

        `consume` gets bytes that begin with a frame, and returns the size of the complete frames that it has handled.
        """
        pending = self._pending
        # The first condition keeps the cost of copying linear, and the second leaves oversized frames to `parse`.
        if len(pending) > len(data) or len(pending) + len(data) > self._limit:
            return data
        if pending:
            pending += data
            data, self._pending = pending, bytearray()
        view = memoryview(data)
        size = consume(view)
        self._seen_frame |= size > 0
        return view[size:]

    def parse(self, data: Buffer) -> list[Frame]:
        """Consume `data` and return the frames that are now complete, in order. No reference to `data` is kept.

        Raises RefusedFrame if a frame or its header is too long, or if the header does not fit the frame. The error's
        `frames` attribute holds the preceding valid frames. Do not use this FrameReader after an error.
        """
        if not self._pending:
            return self._parse_after([], data)
        frames: list[Frame] = []
        rest = memoryview(data)
        while self._pending:
            begun = self._pending
            missing = self._needed - len(begun)
            begun += rest[:missing]
            if len(rest) < missing:
                if self._needed == _PREFIX_BYTES:
                    self._validate_start(bytes(begun), frames)
                return frames
            rest = rest[missing:]
            self._pending = bytearray()
            frames = self._parse_after(frames, begun)  # a whole frame, or only its prefix
        return self._parse_after(frames, rest)

    def _parse_after(self, frames: list[Frame], data: Buffer) -> list[Frame]:
        """Parse `data`, and return a list of `frames` plus the newly parsed frames. An incomplete frame is buffered."""
        limit = self._limit
        position = 0
        if self._cut_frames is not None:
            found, position = self._cut_frames(data, limit)
            frames = frames + found if frames else found
        elif not isinstance(data, bytes):
            data = bytes(data)  # Python slices bytes faster than a memoryview
        append = frames.append
        available = len(data)
        while available - position >= _PREFIX_BYTES:
            total, mixed = _unpack_prefix(data, position)
            header_length = mixed & 0xFFFFFF
            if total > limit or header_length + 4 > total or header_length > self.header_limit:
                raise self._error(bytes(data[position : position + 16]), total, header_length, frames)
            end = position + 4 + total
            if end > available:
                self._needed = end - position
                break
            header_end = position + _PREFIX_BYTES + header_length
            append((mixed >> 24, bytes(data[position + _PREFIX_BYTES : header_end]), bytes(data[header_end:end])))
            position = end
        else:
            self._needed = _PREFIX_BYTES
            if position < available:
                self._validate_start(bytes(data[position:]), frames)
        if frames:
            self._seen_frame = True
        if position < available:
            # Copied once; a large frame then grows in place until it is complete.
            self._pending = bytearray(memoryview(data)[position:])
        return frames

    def _validate_start(self, start: bytes, frames: list[Frame]) -> None:
        """Raise RefusedFrame if `start`, the first few bytes of a frame, already shows that the frame is too long.

        The error carries `frames`, the valid frames that were parsed earlier.
        """
        if int.from_bytes(start[:4].ljust(4, b"\0")) > self._limit:
            raise self._error(start, int.from_bytes(start[:4].ljust(4, b"\0")), 0, frames)

    def _error(self, start: bytes, total: int, header_length: int, frames: list[Frame]) -> RemoteProtocolError:
        if not self._seen_frame and not frames and start[:1] > b"\x01":
            text = describe_protocol(start)
        elif total > self._limit:
            text = f"frame length {total} is over the limit of {self._limit}"
        elif header_length + 4 <= total:
            text = f"header length {header_length} is over the limit of {self.header_limit}"
        else:
            text = f"header length {header_length} does not fit a frame of {total} bytes"
        return RefusedFrame(text, frames)


class RefusedFrame(RemoteProtocolError):
    """The input is not a valid frame. `frames` holds the complete frames that preceded it in the same read."""

    def __init__(self, text: str, frames: list[Frame]) -> None:
        super().__init__(text)
        self.frames = frames


def decode_frame(frame: Frame) -> Command:
    """Decode a frame into a Command. Raises RemoteProtocolError on a malformed header."""
    return decode_header(frame[0], frame[1], frame[2])


def encode_frames(frames: Iterable[Frame]) -> bytes:
    """Return the bytes from which `FrameReader` has parsed `frames`."""
    parts: list[bytes] = []
    for serialize, header, body in frames:
        length = len(header)
        parts += (_PREFIX.pack(4 + length + len(body), serialize << 24 | length), header, body)
    return b"".join(parts)


class Head(msgspec.Struct, gc=False):
    """The request id and the flags of a frame."""

    opaque: Int32
    flag: Int32 = 0


_decode_head = msgspec.json.Decoder(Head, strict=False).decode
_BINARY_HEAD = struct.Struct(">5xii")


def peek_head(frame: Frame) -> Head | Command:
    """Return a frame's request id and flags, usually without a full decode. Raises RemoteProtocolError if they cannot
    be read."""
    return peek_strict_head(frame) or decode_frame(frame)


def peek_strict_head(frame: Frame) -> Head | None:
    """Like `peek_head`, but return None instead of running the slow parser of unusual headers."""
    try:
        if frame[0] == SERIALIZE_JSON:
            return _decode_head(frame[1])
        if frame[0] == SERIALIZE_ROCKETMQ:
            return Head(*_BINARY_HEAD.unpack_from(frame[1]))
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError, struct.error:
        pass
    return None


class _CodeOnly(msgspec.Struct):
    code: Int32


_decode_code = msgspec.json.Decoder(_CodeOnly).decode
_KNOWN_STARTS = {f'{{"code":{code},"'.encode()[:12]: int(code) for code in RequestCode if code < 1000}
"""Maps the first twelve bytes of a typical JSON header to its request code, so that no JSON has to be parsed.

Only codes below 1000 fit into twelve bytes.
"""
_unpack_code = struct.Struct(">h").unpack_from


def peek_code(frame: Frame) -> int:
    """Return a frame's request or response code without a full decode. Raises RemoteProtocolError on a malformed
    header."""
    header = frame[1]
    serialize = frame[0]
    if serialize == SERIALIZE_JSON:
        known = _KNOWN_STARTS.get(header[:12])
        if known is not None:
            return known
        if header[:8] == b'{"code":':
            comma = header.find(b",", 8, 20)
            if comma > 0:
                try:
                    return int(header[8:comma])
                except ValueError:
                    pass
        try:
            return _decode_code(header).code
        except DECODE_ERRORS:
            return decode_frame(frame).code
    if serialize == SERIALIZE_ROCKETMQ and len(header) >= 2:
        code: int = _unpack_code(header)[0]
        return code
    raise RemoteProtocolError(f"unknown serialization {serialize}")
