"""Converts parsed JSON to typed values as leniently as Java's fastjson does.

Clients write the same value in different ways, so this module accepts:

- an enum by name or by ordinal;
- a number written as a string, or a string written as a number;
- `null` for an empty list;
- a member name in different letter case.

Unknown members are ignored, and a null member gets the field's default value.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, Final, TypeGuard

import msgspec
from msgspec import inspect

from quorate._limits import OBJECT_MEMBERS, OBJECT_VALUES
from quorate.remoting.errors import BodyError
from quorate.remoting.fastjson import REQUEST_BUDGET, dumps, loads, shown
from quorate.remoting.message import MessageQueue

type Reader = Callable[[Any], Any]
"""The type of a function that converts a JSON value to a typed value, or raises BodyError.

It returns None if the value should be treated as missing.
"""

_ROW_BUDGET: Final = REQUEST_BUDGET._replace(values=OBJECT_VALUES, lenient_bytes=0)
_WORD_CHARS: Final = 512
_TRUE: Final = frozenset({"true", "1", "y", "t"})
_FALSE: Final = frozenset({"false", "0", "n", "f"})
_NULLS: Final = frozenset({"", "null"})


def names_of(*names: str) -> msgspec.Meta:
    """Return an annotation that marks a string field as a Java enum. Pass the enum's names in ordinal order."""
    return msgspec.Meta(extra={"names": names})


JAVA_INT: Final = msgspec.Meta(extra={"bits": 32})
"""An annotation that marks a field as a 32-bit Java int. This module checks the range, but msgspec's decoders do
not."""


def text_of(value: object) -> str:
    """Convert a JSON value to a string, as fastjson does for a String field."""
    if isinstance(value, str):
        return value
    if value is True:
        return "true"
    if value is False:
        return "false"
    if type(value) is not int and isinstance(value, dict | list):  # most values of a response are numbers
        with suppress(TypeError, RecursionError):
            text = msgspec.json.encode(value)
            # They differ for keys that are no strings, and for an infinite number, which is not worth a slow pass.
            if (len(text) > 65_536 and b"null" in text) or msgspec.json.decode(text) == value:
                return text.decode()
        return dumps(value, raw_keys=True).decode()
    return str(value)


_readers: Final[dict[Any, Reader]] = {}


def reader_of(kind: Any) -> Reader:
    """Return a cached function that converts JSON values to `kind`: a struct, number, string, list or mapping."""
    reader = _readers.get(kind)
    if reader is None:
        reader = _readers[kind] = _reader(inspect.type_info(kind))
    return reader


def read_rows(value: Any, kind: type) -> Iterator[int]:
    """Convert, in place, the objects in the lists of a struct, so that `reader_of(kind)` has little left to do.

    Yields how many values each object has, so that the caller can pause. Raises BodyError.
    """
    lists = {}
    if type(value) is dict and len(value) <= OBJECT_VALUES and (kinds := _row_kinds(kind)):
        lists = {
            key: kinds[name] for key, rows in value.items() if type(rows) is list and (name := _folded(key)) in kinds
        }
    yield count_object([member for key, member in value.items() if key not in lists] if lists else value)
    for key, row_kind in lists.items():
        rows, read = value[key], reader_of(row_kind)
        try:
            for at, row in enumerate(map(_parsed, rows)):
                yield from read_rows(row, row_kind)
                rows[at] = read(row)
        except BodyError as error:
            raise BodyError(f"{key}: {error}") from error


def _parsed(row: Any) -> Any:
    return loads(bytes(row), _ROW_BUDGET) if type(row) is msgspec.Raw else row


def count_object(value: Any) -> int:
    """Return the number of values in parsed JSON. Raises BodyError if they are too many to convert in one step."""
    count, level = 0, [value]
    while level:
        if (count := count + len(level)) > OBJECT_VALUES:
            raise BodyError(f"an object has more values than the limit of {OBJECT_VALUES}")
        level = [each for each in level if type(each) in (dict, list)]
        if any(len(each) > OBJECT_MEMBERS and type(each) is dict for each in level):
            raise BodyError(f"an object has more names than the limit of {OBJECT_MEMBERS}")
        level = gc.get_referents(*level)
    return count


@cache
def _row_kinds(kind: type) -> dict[str, type]:
    """Return the item types of a struct's lists of structs, by folded member name."""
    info = inspect.type_info(kind)
    return {
        _folded(field.encode_name): field.type.item_type.cls
        for field in (info.fields if isinstance(info, inspect.StructType) else ())
        if isinstance(field.type, inspect.ListType) and isinstance(field.type.item_type, inspect.StructType)
    }


def _reader(info: inspect.Type) -> Reader:
    extra: Mapping[str, Any] = {}
    if isinstance(info, inspect.Metadata):
        extra, info = info.extra or {}, info.type
    if isinstance(info, inspect.StructType):
        return _struct(info)
    if isinstance(info, inspect.StrType):
        return _enumeration(extra["names"]) if "names" in extra else _text
    if isinstance(info, inspect.IntType):
        return _integer(extra.get("bits", 64))
    if isinstance(info, inspect.ListType):
        return _queues if getattr(info.item_type, "cls", None) is MessageQueue else _list(_reader(info.item_type))
    if isinstance(info, inspect.DictType):
        return _mapping(_reader(info.key_type), _reader(info.value_type))
    if isinstance(info, inspect.UnionType):
        (member,) = (part for part in info.types if not isinstance(part, inspect.NoneType))
        return _reader(member)
    return {inspect.BoolType: _boolean, inspect.FloatType: _number, inspect.AnyType: _anything}[type(info)]


def _struct(info: inspect.StructType) -> Reader:
    kind = info.cls
    members = {field.encode_name: (field.name, _reader(field.type)) for field in info.fields}
    alike = {_folded(name): member for name, member in members.items()}
    required = {field.name: field for field in info.fields if field.required}

    def read(value: Any) -> Any:
        if type(value) is kind:
            return value  # from `read_rows`
        if type(value) is not dict and not isinstance(value, Mapping):
            if type(value) is msgspec.Raw:
                return read(_parsed(value))
            if value is None or value == "" or value == []:
                return None
            raise BodyError(f"an object was expected, not {shown(value)}")
        found: dict[str, Any] = {}
        for key, plain in value.items():
            if plain is None:
                continue
            member = members.get(key) or alike.get(_folded(key))
            if member is None:
                continue
            name, reader = member
            if reader is _text and type(plain) is str:  # saves a call for most members
                found[name] = plain
                continue
            try:
                result = reader(plain)
            except BodyError as error:
                raise BodyError(f"{key}: {error}") from error
            if result is not None:
                found[name] = result
        for name in required:
            if name in found:
                continue
            if not isinstance(required[name].type, inspect.IntType):
                raise BodyError(f"{required[name].encode_name} is missing")
            found[name] = 0
        return kind(**found)

    return read


def _is_word(value: object) -> TypeGuard[str]:
    """Return whether a value is a string that may be a name or a number. Converting a long one takes too long."""
    return isinstance(value, str) and len(value) <= _WORD_CHARS


def _folded(name: object) -> str:
    """Normalize a JSON object's key for comparison: convert it to lower case, and remove `_` and `-`."""
    return name.replace("_", "").replace("-", "").lower() if _is_word(name) else ""


def _list(item: Reader) -> Reader:
    def read(value: Any) -> list[Any]:
        if not isinstance(value, list):
            raise BodyError(f"a list was expected, not {shown(value)}")
        return [member for plain in value if plain is not None and (member := item(plain)) is not None]

    return read


def _queues(value: Any) -> Any:
    """Read a list of queues, which can be long. Every field is required, so a strict reading gives the same result."""
    with suppress(msgspec.ValidationError):
        queues = msgspec.convert(value, list[MessageQueue])
        if all(0 <= queue.queue_id < 1 << 63 for queue in queues):
            return queues
    count_object(value)
    return _list(reader_of(MessageQueue))(value)


def _mapping(key: Reader, member: Reader) -> Reader:
    def read(value: Any) -> dict[Any, Any]:
        if not isinstance(value, Mapping):
            raise BodyError(f"an object was expected, not {shown(value)}")
        pairs = ((key(name), member(plain)) for name, plain in value.items() if plain is not None)
        return {name: result for name, result in pairs if result is not None}

    return read


def _enumeration(names: tuple[str, ...]) -> Reader:
    by_folded_name = {name.lower(): name for name in names}

    def read(value: Any) -> str | None:
        ordinal = value
        if isinstance(value, str):
            if not (value.isascii() and value.isdecimal()):
                # A name from a newer release is kept unchanged.
                return by_folded_name.get(value[:_WORD_CHARS].lower(), value) or None
            ordinal = int(value) if len(value) < 4 else -1
        if type(ordinal) is not int or not 0 <= ordinal < len(names):
            raise BodyError(f"{shown(value)} is not one of {', '.join(names)}")
        return names[ordinal]

    return read


def _text(value: Any) -> str:
    if type(value) is str:
        return value
    if isinstance(value, Mapping) and not isinstance(value, dict):
        value = dict(value)
    return text_of(value)


def _integer(bits: int) -> Reader:
    def read(value: Any) -> int | None:
        if type(value) is not int:
            if _is_word(value) and value.lower() in _NULLS:
                return None
            try:
                value = int(value.replace(",", "")) if _is_word(value) else math.trunc(value)
            except ValueError, OverflowError, TypeError:
                raise BodyError(f"{shown(value)} is not an integer") from None
        if not -(1 << bits - 1) <= value < 1 << bits - 1:
            raise BodyError(f"{shown(value)} does not fit {bits} bits")
        return int(value)

    return read


def _number(value: Any) -> float | None:
    if _is_word(value) and value.lower() in _NULLS:
        return None
    try:
        return float(value)
    except ValueError, OverflowError, TypeError:
        raise BodyError(f"{shown(value)} is not a number") from None


def _boolean(value: Any) -> bool | None:
    if isinstance(value, bool):
        return value
    if isinstance(value, int | float):
        return value == 1
    word = value.lower() if _is_word(value) else None
    if word in _NULLS:
        return None
    if word in _TRUE or word in _FALSE:
        return word in _TRUE
    raise BodyError(f"{shown(value)} is neither true nor false")


def _anything(value: Any) -> Any:
    """Return a copy of a JSON value in which all objects have their null fields removed."""
    if isinstance(value, dict):
        return {key: _anything(member) for key, member in value.items() if member is not None}
    if isinstance(value, list):
        return [_anything(item) for item in value]
    return value
