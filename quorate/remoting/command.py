"""Defines `Command`, a decoded request or response, and converts it to and from the wire format.

A header is serialized either as JSON or in RocketMQ's binary format. docs/internals/remoting.md describes both.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from quorate._limits import HEADER_VALUES, REMARK_CHARS
from quorate.remoting.codes import (
    FLAG_ONEWAY,
    FLAG_RESPONSE,
    FRAME_LIMIT_BYTES,
    LANGUAGE_CODES,
    LANGUAGE_NAMES,
    SERIALIZE_JSON,
    SERIALIZE_ROCKETMQ,
    VERSION,
    ResponseCode,
)
from quorate.remoting.errors import BodyError, RemoteProtocolError
from quorate.remoting.fastjson import DECODE_ERRORS, HEADER_BUDGET, loads
from quorate.remoting.lenient import JAVA_INT, reader_of, text_of

_LENGTHS = struct.Struct(">II")
_BINARY_HEAD = struct.Struct(">hBhiii")
_KEY_LENGTH = struct.Struct(">h")
_VALUE_LENGTH = struct.Struct(">i")
_HEADER_LIMIT = 0xFFFFFF
_TOO_MANY_FIELDS = f"the header has more fields than the limit of {HEADER_VALUES}"


# Header numbers are Java ints. A larger number could not be echoed in the response.
Int32 = Annotated[int, msgspec.Meta(ge=-(2**31), le=2**31 - 1)]


class Command(msgspec.Struct):
    """A decoded request or response.

    `opaque` is the request id, and `ext` holds the header fields as strings. `serialize` is the header's wire format: 0
    for JSON, or 1 for RocketMQ's binary format.
    """

    code: int
    opaque: int
    flag: int = 0
    version: int = 0
    language: str = "JAVA"
    remark: str | None = None
    ext: dict[str, str] = {}
    body: bytes | memoryview = b""
    serialize: int = 0

    @property
    def is_response(self) -> bool:
        return self.flag & FLAG_RESPONSE != 0

    @property
    def is_oneway(self) -> bool:
        return self.flag & FLAG_ONEWAY != 0


class _JsonHeader(msgspec.Struct, omit_defaults=True):
    """The JSON header of an outgoing command, with its fields in the order in which Java's fastjson writes them.

    The numeric fields have no default value, because the encoder would omit a field that equals its default.
    """

    code: int
    flag: int
    opaque: int
    version: int
    extFields: dict[str, str] | None = None
    language: str | None = None
    remark: str | None = None
    serializeTypeCurrentRPC: str | None = None


class _PlainJsonHeader(msgspec.Struct):
    """An incoming JSON header in the common form, where every extFields value is a string."""

    code: Int32
    opaque: Int32 = 0
    flag: Int32 = 0
    version: Int32 = 0
    language: str = "JAVA"
    remark: str | None = None
    extFields: dict[str, str] | None = None


class _LooseJsonHeader(msgspec.Struct):
    """An incoming JSON header in an unusual form, such as one with null members or quoted numbers.

    The values of extFields need not be strings either, because the Node.js client sends other types.
    """

    code: Annotated[int, JAVA_INT]
    opaque: Annotated[int, JAVA_INT] = 0
    flag: Annotated[int, JAVA_INT] = 0
    version: Annotated[int, JAVA_INT] = 0
    language: Any = None
    remark: str | None = None
    extFields: dict[str, str] = {}


_decode_plain = msgspec.json.Decoder(_PlainJsonHeader).decode
_encode_json = msgspec.json.Encoder().encode


def _frame(serialize: int, header: bytes, body: bytes | memoryview) -> bytes:
    header_length = len(header)
    if header_length > _HEADER_LIMIT:
        raise RemoteProtocolError(f"header of {header_length} bytes does not fit a frame")
    total = 4 + header_length + len(body)
    if total > FRAME_LIMIT_BYTES:
        raise RemoteProtocolError(f"frame of {total} bytes is over the limit of {FRAME_LIMIT_BYTES}")
    return b"".join((_LENGTHS.pack(total, serialize << 24 | header_length), header, body))


def _encode_binary_header(command: Command) -> bytes:
    parts: list[bytes] = []
    for key, value in command.ext.items():
        key_bytes = key.encode()
        value_bytes = value.encode()
        parts += (_KEY_LENGTH.pack(len(key_bytes)), key_bytes, _VALUE_LENGTH.pack(len(value_bytes)), value_bytes)
    block = b"".join(parts)
    remark = (command.remark or "").encode()
    # Codes above 32,767 do not survive the int16: the peer sees them truncated, as with the Java classes.
    head = _BINARY_HEAD.pack(
        (command.code + 0x8000 & 0xFFFF) - 0x8000,
        LANGUAGE_CODES.get(command.language, LANGUAGE_CODES["OTHER"]),
        command.version,
        command.opaque,
        command.flag,
        len(remark),
    )
    return b"".join((head, remark, _VALUE_LENGTH.pack(len(block)), block))


def encode_command(command: Command) -> bytes:
    """Encode a command as a frame, with a JSON or binary header according to `command.serialize`.

    Raises RemoteProtocolError if the frame exceeds 16 MiB.
    """
    if command.serialize == SERIALIZE_ROCKETMQ:
        return _frame(SERIALIZE_ROCKETMQ, _encode_binary_header(command), command.body)
    header = _JsonHeader(
        command.code,
        command.flag,
        command.opaque,
        command.version,
        command.ext or None,
        command.language,
        command.remark,
        "JSON",
    )
    return _frame(SERIALIZE_JSON, _encode_json(header), command.body)


def encode_request(
    code: int,
    opaque: int,
    ext: Mapping[str, str] | None = None,
    body: bytes = b"",
    *,
    oneway: bool = False,
    version: int = VERSION,
    language: str = "PYTHON",
) -> bytes:
    """Encode a request frame with a JSON header."""
    flag = FLAG_ONEWAY if oneway else 0
    header = _JsonHeader(code, flag, opaque, version, dict(ext) if ext else None, language, None, "JSON")
    return _frame(SERIALIZE_JSON, _encode_json(header), body)


def encode_response(
    request: Command | int,
    code: int,
    ext: Mapping[str, object] | None = None,
    body: bytes | memoryview = b"",
    remark: str | None = None,
    *,
    serialize: int | None = None,
    version: int = VERSION,
) -> bytes:
    """Encode a response frame.

    If `request` is a `Command`, the response uses the same header format (JSON or binary) by default. If `request` is
    just a request id, the default is JSON.

    `ext` holds the header fields. Their values are converted to strings: None is omitted, and booleans become `true`
    and `false`.

    A response that exceeds the frame limit is replaced by a SYSTEM_ERROR response that says so.
    """
    if isinstance(request, Command):
        opaque = request.opaque
        if serialize is None:
            serialize = request.serialize
    else:
        opaque = request
    fields = {key: text_of(value) for key, value in ext.items() if value is not None} if ext is not None else None
    remark = remark and remark[:REMARK_CHARS]
    if serialize == SERIALIZE_ROCKETMQ:
        command = Command(code, opaque, FLAG_RESPONSE, version, "JAVA", remark, fields or {}, b"", SERIALIZE_ROCKETMQ)
        header = _encode_binary_header(command)
    else:
        serialize = SERIALIZE_JSON
        header = _encode_json(_JsonHeader(code, FLAG_RESPONSE, opaque, version, fields, "JAVA", remark, "JSON"))
    if (total := 4 + len(header) + len(body)) > FRAME_LIMIT_BYTES:
        remark = f"the response has {total} bytes, over the frame limit of {FRAME_LIMIT_BYTES}; ask for less at once"
        return encode_response(opaque, ResponseCode.SYSTEM_ERROR, {}, remark=remark, serialize=serialize)
    return _frame(serialize, header, body)


def decode_header(serialize: int, header: bytes, body: bytes | memoryview = b"") -> Command:
    """Decode a command from a frame's header and body. Raises RemoteProtocolError if the header is malformed."""
    if serialize == SERIALIZE_JSON:
        return _decode_json_header(header, body)
    if serialize == SERIALIZE_ROCKETMQ:
        return _decode_binary_header(header, body)
    raise RemoteProtocolError(f"unknown serialization {serialize}")


def _decode_json_header(header: bytes, body: bytes | memoryview) -> Command:
    try:
        plain = _decode_plain(header)
    except DECODE_ERRORS:
        return _decode_loose_json_header(header, body)
    if plain.extFields is not None and len(plain.extFields) > HEADER_VALUES:
        raise RemoteProtocolError(_TOO_MANY_FIELDS)
    return Command(
        plain.code,
        plain.opaque,
        plain.flag,
        plain.version,
        plain.language,
        plain.remark,
        plain.extFields or {},
        body,
        SERIALIZE_JSON,
    )


def _decode_loose_json_header(header: bytes, body: bytes | memoryview) -> Command:
    try:
        loose: _LooseJsonHeader | None = reader_of(_LooseJsonHeader)(loads(header, HEADER_BUDGET))
    except (BodyError, RecursionError) as error:
        raise RemoteProtocolError(f"JSON header cannot be read: {error}") from error
    if loose is None:
        raise RemoteProtocolError("JSON header is empty")
    language = loose.language
    return Command(
        loose.code,
        loose.opaque,
        loose.flag,
        loose.version,
        LANGUAGE_NAMES.get(language, "OTHER") if isinstance(language, int) else str(language or "OTHER")[:32],
        loose.remark,
        loose.extFields,
        body,
        SERIALIZE_JSON,
    )


def _decode_binary_header(header: bytes, body: bytes | memoryview) -> Command:
    try:
        code, language, version, opaque, flag, remark_length = _BINARY_HEAD.unpack_from(header)
        end = len(header)
        position = _BINARY_HEAD.size
        remark: str | None = None
        if remark_length > 0:
            if position + remark_length > end:
                raise RemoteProtocolError("remark runs past the ROCKETMQ header")
            remark = header[position : position + remark_length].decode()
            position += remark_length
        fields: dict[str, str] = {}
        (block_length,) = _VALUE_LENGTH.unpack_from(header, position)
        position += 4
        if block_length < 0 or position + block_length > end:
            raise RemoteProtocolError("fields run past the ROCKETMQ header")
        stop = position + block_length
        count = 0
        while position < stop:
            count += 1
            if count > HEADER_VALUES:
                raise RemoteProtocolError(_TOO_MANY_FIELDS)
            (key_length,) = _KEY_LENGTH.unpack_from(header, position)
            position += 2
            key_end = position + key_length
            if key_length < 0 or key_end + 4 > stop:
                raise RemoteProtocolError("field name runs past the ROCKETMQ header")
            (value_length,) = _VALUE_LENGTH.unpack_from(header, key_end)
            value_end = key_end + 4 + value_length
            if value_length < 0 or value_end > stop:
                raise RemoteProtocolError("field value runs past the ROCKETMQ header")
            # An empty key or value means null, so the field is omitted.
            if key_length and value_length:
                fields[header[position:key_end].decode()] = header[key_end + 4 : value_end].decode()
            position = value_end
    except (struct.error, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"ROCKETMQ header cannot be read: {error}") from error
    return Command(
        code,
        opaque,
        flag,
        version,
        LANGUAGE_NAMES.get(language, "OTHER"),
        remark,
        fields,
        body,
        SERIALIZE_ROCKETMQ,
    )
