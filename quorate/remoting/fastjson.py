"""Codec for the JSON dialect of Java's fastjson 1.2, whose map keys may be unquoted numbers or objects.

Examples of such keys are `{0:"a"}` and `{{"queueId":0}:42}`. `dumps` can write keys with or without quotes, and `loads`
accepts both. Like fastjson, `loads` also tolerates single quotes, comments, extra commas and control characters in
strings.
"""

from __future__ import annotations

import gc
import re
import reprlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple

import msgspec

from quorate import _limits
from quorate.remoting.errors import BodyError
from quorate.remoting.message import MessageQueue

_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_STRING: Final = re.compile(r""""[^"\\]*(?:\\.[^"\\]*)*"|'[^'\\]*(?:\\.[^'\\]*)*'""", re.DOTALL)
_ESCAPED_CONTROL: Final = re.compile(r"\\[\x00-\x1f]")
_CONTROLS: Final = {code: f"\\u{code:04x}" for code in range(0x20)}
_SPACE: Final = re.compile(r"(?:[ \t\r\n\f\ufeff]+|/\*.*?\*/|//[^\n]*)*", re.DOTALL)
_SPACE_AND_COMMAS: Final = re.compile(r"(?:[, \t\r\n\f\ufeff]+|/\*.*?\*/|//[^\n]*)*", re.DOTALL)
_BARE_WORD: Final = re.compile(r"[A-Za-z_$][A-Za-z0-9_$]*")
_NOT_BEFORE_VALUES: Final = bytes(range(256)).translate(None, b",[{")
_NUMBER_CHARS, _FLOAT_CHARS, _KEY_CHARS = 40, 24, 1_024
_SHAPES: Final = bytes.maketrans(b"123456789,[", b"000000000::")
_LONG_NUMBER: Final = b":" + b"0" * _NUMBER_CHARS
"""The start of a long number, once `_SHAPES` has been applied. Converting an integer takes quadratic time."""

DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeError, RecursionError)
"""What msgspec raises for malformed input. Invalid UTF-8 and deep nesting are not a `DecodeError`."""

_decode = msgspec.json.Decoder().decode
_decode_text = msgspec.json.Decoder(str).decode
_decode_key = msgspec.json.Decoder(dict[str, str | int | None]).decode
_encode = msgspec.json.Encoder().encode


class Budget(NamedTuple):
    """The most that a server parses of one text. The lenient limits apply to text that is not strict JSON."""

    values: int
    depth: int
    lenient_values: int
    lenient_bytes: int
    nbytes: int = _limits.JSON_BYTES


HEADER_BUDGET: Final = Budget(_limits.HEADER_VALUES, _limits.HEADER_DEPTH, _limits.HEADER_VALUES, _limits.HEADER_BYTES)
REQUEST_BUDGET: Final = Budget(
    _limits.BODY_VALUES, _limits.JSON_DEPTH, _limits.LENIENT_BODY_VALUES, _limits.LENIENT_JSON_BYTES
)


class ObjectKey(Mapping[str, Any]):
    """A JSON object used as a map key. It is compared and hashed by content."""

    __slots__ = ("_hash", "_members")

    def __init__(self, members: Mapping[str, Any]) -> None:
        self._members = dict(members)
        self._hash = hash(frozenset((name, repr(value)) for name, value in self._members.items()))

    def __getitem__(self, name: str) -> Any:
        return self._members[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ObjectKey) and self._members == other._members

    def __repr__(self) -> str:
        return f"ObjectKey({self._members!r})"


def loads(text: str | bytes | bytearray | memoryview, budget: Budget | None = None) -> Any:
    """Parse the JSON dialect of Java's fastjson. Raises BodyError, also if the text exceeds `budget`.

    A map key that is an unquoted number becomes an int, and one that is a JSON object becomes an `ObjectKey`.
    """
    if budget is None or (excess := excess_in(text, budget)) is None:
        try:
            value = _decode(text) if budget is None else decode_strict(text)
        except DECODE_ERRORS:
            pass
        else:
            if budget is not None:
                _check_depth(value, budget.depth)
            return value
    elif len(text) > budget.lenient_bytes:
        raise BodyError(f"JSON: {excess}")
    if budget is not None and len(text) > budget.lenient_bytes:
        raise BodyError(f"JSON: text that is not strict JSON has a limit of {budget.lenient_bytes} bytes")
    if not isinstance(text, str):
        try:
            text = bytes(text).decode()
        except UnicodeDecodeError as error:
            raise BodyError(f"JSON text is not UTF-8: {error}") from error
    reader = _Reader(text, budget)
    value = reader.value(0)
    reader.skip_space()
    if reader.position != len(text):
        raise reader.error("text after the value")
    return value


def may_exceed(text: str | bytes | bytearray | memoryview, budget: Budget) -> bool:
    """Return whether `text` may hold more values than `budget` allows, without parsing it.

    Every value but the first follows a comma or an opening bracket. Those inside strings are counted too.
    """
    if len(text) <= budget.values:
        return False
    data = text.encode(errors="replace") if isinstance(text, str) else bytes(text)
    return len(data.translate(None, _NOT_BEFORE_VALUES)) >= budget.values


def excess_in(text: str | bytes | bytearray | memoryview, budget: Budget) -> str | None:
    """Like `may_exceed`, but name the limit, and include those on text that is slow to parse."""
    if len(text) <= budget.values:
        return None
    if len(text) > budget.nbytes:
        return f"more bytes than the limit of {budget.nbytes}"
    data = text.encode(errors="replace") if isinstance(text, str) else bytes(text)
    if may_exceed(data, budget):
        return f"more values than the limit of {budget.values}"
    if b"\\" in data and data.count(b"\\") > _limits.JSON_ESCAPES:
        return f"more escape sequences than the limit of {_limits.JSON_ESCAPES}"
    if data.translate(_SHAPES, b" \t\r\n-").count(_LONG_NUMBER) > _limits.JSON_LONG_NUMBERS:
        return f"more numbers of {_NUMBER_CHARS} or more digits than the limit of {_limits.JSON_LONG_NUMBERS}"
    return None


def decode_strict(text: str | bytes | bytearray | memoryview) -> Any:
    """Parse strict JSON that has no `excess_in` it. Raises `DECODE_ERRORS`, or BodyError for too many slow floats."""
    floats = count(1)

    def to_float(number: str) -> float:
        may_be_slow = len(number) > _FLOAT_CHARS or "e" in number or "E" in number
        if may_be_slow and next(floats) > _limits.JSON_FLOATS:
            raise BodyError(f"JSON: more long or exponential floats than the limit of {_limits.JSON_FLOATS}")
        return float(number)

    return msgspec.json.Decoder(float_hook=to_float).decode(text)


def _check_depth(value: Any, depth_max: int) -> None:
    """Raise BodyError if a parsed value is nested more than `depth_max` levels deep."""
    level = [value]
    for _ in range(depth_max + 1):
        if not (level := gc.get_referents(*level)):  # the values in all lists and dicts, without a loop in Python
            return
    raise BodyError(f"JSON: nested more deeply than the limit of {depth_max}")


class _Reader:
    """Recursive-descent parser for text that the strict JSON decoder rejected. Favours clarity over speed."""

    __slots__ = ("_count", "_depth_max", "_values_max", "position", "text")

    def __init__(self, text: str, budget: Budget | None) -> None:
        self.text = text
        self.position = 0
        self._count = 0
        self._values_max = len(text) + 1 if budget is None else budget.lenient_values
        self._depth_max = _limits.JSON_DEPTH if budget is None else budget.depth

    def error(self, what: str) -> BodyError:
        return BodyError(f"JSON: {what} at {self.position}: {self.text[self.position : self.position + 20]!r}")

    def skip_space(self, space: re.Pattern[str] = _SPACE) -> None:
        match = space.match(self.text, self.position)
        if match:
            self.position = match.end()

    def peek(self) -> str:
        self.skip_space()
        return self.text[self.position : self.position + 1]

    def past_commas(self) -> str:
        """Skip any commas and return the next character."""
        self.skip_space(_SPACE_AND_COMMAS)
        return self.text[self.position : self.position + 1]

    def value(self, depth: int) -> Any:
        self._count += 1
        if self._count > self._values_max:
            raise self.error(f"more values than the limit of {self._values_max}")
        if depth > self._depth_max:
            raise self.error(f"nested more deeply than the limit of {self._depth_max}")
        first = self.peek()
        if first == "{":
            return self.object(depth)
        if first == "[":
            return self.array(depth)
        if first in ('"', "'"):
            return self.string()
        for word, meaning in (("true", True), ("false", False), ("null", None)):
            if self.text.startswith(word, self.position):
                self.position += len(word)
                return meaning
        return self.number()

    def string(self) -> str:
        match = _STRING.match(self.text, self.position)
        if not match:
            raise self.error("unterminated string")
        # Once the escaped backslashes are gone, every backslash begins an escape sequence.
        text = match.group()[1:-1].replace("\\\\", "\\u005c")
        if _ESCAPED_CONTROL.search(text):
            raise self.error("string cannot be read")
        text = text.replace("\\'", "'").replace('\\"', '"').replace('"', '\\"').translate(_CONTROLS)
        try:
            value = _decode_text(f'"{text}"'.encode("utf-8", "surrogatepass"))
        except DECODE_ERRORS as error:
            raise self.error("string cannot be read") from error
        self.position = match.end()
        return value

    def number(self) -> int | float:
        match = _NUMBER.match(self.text, self.position)
        if not match or match.end() - match.start() > _NUMBER_CHARS:
            raise self.error("no value")
        self.position = match.end()
        if match.group(1) or match.group(2):
            return float(match.group())
        return int(match.group())

    def array(self, depth: int) -> list[Any]:
        items: list[Any] = []
        self.position += 1
        while self.past_commas() != "]":
            items.append(self.value(depth + 1))
            if self.peek() not in (",", "]"):
                raise self.error("',' or ']' expected")
        self.position += 1
        return items

    def object(self, depth: int) -> dict[Any, Any]:
        members: dict[Any, Any] = {}
        self.position += 1
        while self.past_commas() != "}":
            key = self.key(depth + 1)
            if self.peek() != ":":
                raise self.error("':' expected")
            self.position += 1
            members[key] = self.value(depth + 1)
            if self.peek() not in (",", "}"):
                raise self.error("',' or '}' expected")
        self.position += 1
        return members

    def key(self, depth: int) -> str | int | ObjectKey:
        first = self.peek()
        if first in ('"', "'"):
            return self.string()
        if first == "{":
            members = self.value(depth)
            if not all(type(name) is str and not isinstance(each, dict | list) for name, each in members.items()):
                raise self.error("an object that is a key must have only simple members")
            return ObjectKey(members)
        word = _BARE_WORD.match(self.text, self.position)
        if word:
            self.position = word.end()
            return word.group()
        number = self.number()
        if isinstance(number, float) or abs(number) >> 64:  # larger integers can be chosen to have one hash
            raise self.error("a key must be a string, a 64-bit integer or an object")
        return number


def dumps(value: Any, *, raw_keys: bool, ascii_only: bool = False) -> bytes:
    """Encode a value as JSON without whitespace.

    With `raw_keys`, map keys that are numbers or MessageQueues are left unquoted, as Java writes them. Otherwise such
    keys are written as strings that contain their JSON, a form that Java also reads. `ascii_only` escapes all non-ASCII
    characters.
    """
    parts: list[str] = []
    _write(value, raw_keys, parts.append, 0)
    text = "".join(parts)
    if ascii_only and not text.isascii():
        text = "".join(character if character < "\x80" else _escape(character) for character in text)
    return text.encode()


def _escape(character: str) -> str:
    units = character.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{units[i] << 8 | units[i + 1]:04x}" for i in range(0, len(units), 2))


def queue_object(queue: MessageQueue) -> dict[str, Any]:
    """Return a queue as a dict for JSON encoding, with the keys in alphabetical order as Java writes them."""
    return {"brokerName": queue.broker_name, "queueId": queue.queue_id, "topic": queue.topic}


def _write(value: Any, raw_keys: bool, put: Any, depth: int) -> None:
    if depth > _limits.JSON_DEPTH:
        raise BodyError("JSON: nested too deeply")
    if raw_keys and type(value) is dict and {*map(type, value), *map(type, value.values())} == {int}:
        put(_encode(value).decode().replace('"', ""))  # the offsets of up to 65,535 queues
    elif isinstance(value, Mapping):
        separator = "{"
        for key, member in value.items():
            put(separator)
            _write_key(key, raw_keys, put, depth)
            put(":")
            _write(member, raw_keys, put, depth + 1)
            separator = ","
        put("}" if separator == "," else "{}")
    elif isinstance(value, list | tuple):
        separator = "["
        for item in value:
            put(separator)
            _write(item, raw_keys, put, depth + 1)
            separator = ","
        put("]" if separator == "," else "[]")
    elif isinstance(value, MessageQueue):
        _write(queue_object(value), raw_keys, put, depth)
    else:
        put(_encode(value).decode())


def _write_key(key: Any, raw_keys: bool, put: Any, depth: int) -> None:
    if isinstance(key, str):
        put(_encode(key).decode())
    elif isinstance(key, MessageQueue | ObjectKey):
        members = queue_object(key) if isinstance(key, MessageQueue) else dict(key)
        if raw_keys:
            _write(members, raw_keys, put, depth + 1)
        else:
            put(_encode(dumps(members, raw_keys=False).decode()).decode())
    else:
        put(str(key) if raw_keys else f'"{key}"')


def queue_of_key(key: object) -> MessageQueue:
    """Convert a map key to a MessageQueue. The key is a JSON object, either parsed or as text. Raises BodyError."""
    with suppress(*DECODE_ERRORS, KeyError, ValueError, TypeError, OverflowError):
        members = _decode_key(key) if isinstance(key, str) and len(key) <= _KEY_CHARS else key
        if isinstance(members, Mapping) and not abs(queue_id := int(members["queueId"])) >> 32:
            return MessageQueue(str(members["topic"]), str(members["brokerName"]), queue_id)
    raise BodyError(f"not a message queue: {shown(key)}")


def shown(value: object) -> str:
    """Return the beginning of a value, for an error message."""
    return reprlib.Repr(maxstring=60, maxlevel=2).repr(value)[:60]
