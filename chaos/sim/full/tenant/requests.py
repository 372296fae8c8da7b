"""Builds requests of both protocols: plausible ones, which get past validation, and ones with boundary values."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final

import msgspec
from google.protobuf.descriptor import FieldDescriptor
from msgspec import inspect

from chaos.sim.full.servers import GROUP
from chaos.sim.full.tenant import OWN
from chaos.sim.full.tenant.shapes import Shape
from quorate import _limits
from quorate.remoting.codes import VERSION
from quorate.remoting.command import Command
from quorate.remoting.fast_headers import SendHeader, ShortSendHeader
from quorate.remoting.message_codec import encode_batch_item

ITEMS: Final = 512
"""The length of the lists that fill a table, and the number of queues in the tenant's large topic."""
TEXTS: Final = ("", " ", GROUP, "*", "a > 1", "||", "\x00\x01\x02", "é" * 200, "%RETRY%x", "%DLQ%", "9" * 5000)
NUMBERS: Final = (0, 1, -1, 5, 32, 2**31 - 1, -(2**31))
LONG_NUMBERS: Final = (*NUMBERS, 2**63 - 1, -(2**63), 2**40)
LIMITS: Final = sorted({value for value in vars(_limits).values() if type(value) is int})
USUAL: Final[Mapping[str, Any]] = {
    "topic|topicname|topiclist|(consumer|producer|src|dest)?group|groupname|.*clientid|owner|writer": OWN,
    "broker|brokername|bname": GROUP,
    "(read|write)queuenums": 4,
    "max.*|count|limit|batchsize": 32,
    "invisibletime": 500,
    "endtimestamp": 2**62,
    "perm": 6,
    "exp|expression|subscription|substring": "*",
    "exptype|expressiontype": "TAG",
    "keys?": "key",
    "seconds": 10,
    "bitset": "AQ==",
    "serial|unreachables|end": 1,
    "polltime|suspendtimeoutmillis": 400,
    "body": b"body",
}
"""Plausible values, by a pattern of the field's name in lower case and without underscores."""
_LETTERS: Final = dict(zip(SendHeader.__struct_encode_fields__, ShortSendHeader.__struct_encode_fields__, strict=True))
_BLANK: Final = {"int": 0, "bool": False, "str": ""}


class Requests:
    """Builds requests from `known` values, which precede those of `USUAL`. Outermost lists get `items` elements."""

    def __init__(self, rng: Random, known: Mapping[str, Any], items: int = 1) -> None:
        self._rng = rng
        self._known = [*known.items(), *USUAL.items()]
        self._items = items
        self._found: dict[str, Any] = {}

    def _usual(self, name: str, default: Any, number: int = 0) -> Any:
        """Return the value of a field in the element `number` of a list."""
        name = name.lower().replace("_", "")
        if name not in self._found:
            self._found[name] = next((value for pattern, value in self._known if re.fullmatch(pattern, name)), None)
        value = self._found[name] if type(self._found[name]) is type(default) else default
        if number and name in ("topicname", "groupname", "messageid", "queueid"):
            return number if name == "queueid" else f"{value}{number}"
        return value

    def odd(self, usual: Any, name: str = "") -> Any:
        """Return a boundary value of the same type, which may be at or just beyond one of the stated limits."""
        rng = self._rng
        if isinstance(usual, bool):
            return not usual
        if name.endswith("QueueNums"):  # adding many more queues to a topic with subscribers overfills a pass
            return rng.choice((*LONG_NUMBERS, ITEMS, _limits.TOPIC_QUEUES + 1))
        if isinstance(usual, int):
            return rng.choice(LONG_NUMBERS) if rng.random() < 0.7 else rng.choice(LIMITS) + rng.randrange(2)
        if isinstance(usual, dict) and usual:
            name = rng.choice(list(usual))
            return {**usual, name: self.odd(usual[name], str(name))}
        if isinstance(usual, list):
            return [self.odd(each) for each in usual] * rng.choice((0, 1, 1, 2))
        length = rng.choice([each for each in LIMITS if each <= _limits.FILTER_CHARS]) + rng.randrange(2)
        return rng.choice((rng.choice(TEXTS), str(usual).ljust(length, "x"), f"%RETRY%{usual}", f"%DLQ%{usual}"))

    def command(self, shape: Shape, odd: int = 0, **fields: Any) -> Command:
        """Return a remoting request in which up to `odd` fields have boundary values."""
        usual = {name: self._usual(name, _BLANK[kind]) for name, kind in shape.fields.items()}
        if "extraInfo" in usual:  # here, the offset is not a position
            usual["offset"] = int(usual["extraInfo"].rpartition(" ")[2] or 0)
        if "subscription" in usual:
            usual["sysFlag"] = 6  # the pull has its own filter, and waits
        ext = {name: value for name, value in usual.items() if value or name in shape.required} | fields
        plain = None if shape.body is None else self._plain(shape.body, "", self._items, 0)
        for _ in range(odd):
            if plain is not None and (not usual or self._rng.random() < 0.7):
                plain = self.odd(plain)
            elif usual:
                name = self._rng.choice(list(usual))
                ext[name] = self.odd(usual[name], name)
        body = b"" if plain is None else msgspec.json.encode(plain)
        if shape.is_send:  # each code ignores the other spelling
            ext |= {_LETTERS[name]: value for name, value in ext.items() if name in _LETTERS}
            body = encode_batch_item(0, b"body", b"") * self._items
        return Command(shape.code, 0, version=VERSION, ext={name: str(value) for name, value in ext.items()}, body=body)

    def _plain(self, kind: inspect.Type, name: str, items: int, number: int) -> Any:
        match kind:
            case inspect.StructType(fields=fields):
                plain = {each.encode_name: self._field(each, items, number) for each in fields}
                return {name: value for name, value in plain.items() if value or not number}
            case inspect.UnionType(types=[first, *_]) | inspect.Metadata(type=first):
                return self._plain(first, name, items, number)
            case inspect.CollectionType(item_type=item):
                return [self._plain(item, name.removesuffix("s"), 1, each) for each in range(items)]
            case inspect.TupleType(item_types=types):
                return [self._plain(each, "topic", items, number) for each in types]
            case inspect.DictType(key_type=inspect.IntType(), value_type=item):
                return {each: self._plain(item, name, 1, each) for each in range(items)}
            case inspect.DictType(value_type=item) if name != "attributes":
                return {f"{OWN}{each or ''}": self._plain(item, "seconds", 1, each) for each in range(items)}
            case inspect.IntType() | inspect.FloatType():
                return self._usual(name, 0, number)
            case inspect.BoolType():
                return False
            case inspect.StrType():
                return self._usual(name, "", number)
        return {}

    def _field(self, field: inspect.Field, items: int, number: int) -> Any:
        if isinstance(field.default, int | str) and field.default:
            return None if number else self._usual(field.name, field.default)
        if field.default is None and number:
            return None
        return self._plain(field.type, field.name, items, number)

    def message(self, kind: Any, odd: int = 0) -> Any:
        """Return a gRPC request of the protobuf class `kind`, in which up to `odd` fields have boundary values."""
        message = kind()
        self._fill(message, "", self._items, 0)
        for _ in range(odd):
            scramble(message, self._rng, (*TEXTS, *(self.odd(OWN) for _ in TEXTS)))
        return message

    def _fill(self, message: Any, parent: str, items: int, number: int) -> None:
        for field in message.DESCRIPTOR.fields:
            value, oneof = getattr(message, field.name), field.containing_oneof
            if oneof is not None and message.WhichOneof(oneof.name) and self._rng.random() < 0.7:
                continue
            if field.message_type is None and not hasattr(value, "append"):
                name = parent.removesuffix("s") if field.name == "name" else field.name
                if usual := self._usual(name, value, number) or int(field.enum_type is not None):
                    setattr(message, field.name, usual)
            elif hasattr(value, "add"):
                for each in range(items):
                    self._fill(value.add(), field.name, 1, each)
            elif hasattr(value, "DESCRIPTOR") and field.message_type.name != "Timestamp":
                self._fill(value, field.name, items, number)


def scramble(message: Any, rng: Random, texts: Sequence[str]) -> None:
    """Give one field of the message, or of a message inside it, an extreme value."""
    field = rng.choice(message.DESCRIPTOR.fields)
    value = getattr(message, field.name)
    is_repeated = hasattr(value, "append")  # protobuf 5 has no `field.is_repeated`
    if rng.random() < 0.1:
        message.ClearField(field.name)
    elif field.message_type is not None and field.message_type.GetOptions().map_entry:
        value[rng.choice(texts)] = rng.choice(texts)
    elif field.message_type is not None and is_repeated:
        scramble(rng.choice(value) if value and rng.random() < 0.9 else value.add(), rng, texts)
    elif field.message_type is not None:
        scramble(value, rng, texts)
    elif field.type == FieldDescriptor.TYPE_STRING and not is_repeated:
        at, digits = rng.randrange(len(value) + 1), rng.choice(("0", "7", "-", " ", "9" * 12))
        setattr(message, field.name, rng.choice(texts) if rng.random() < 0.5 else value[:at] + digits + value[at + 1 :])
    else:
        choices: dict[int, Any] = {
            FieldDescriptor.TYPE_STRING: texts,
            FieldDescriptor.TYPE_BYTES: (b"", rng.randbytes(20)),
            FieldDescriptor.TYPE_BOOL: (False, True),
            FieldDescriptor.TYPE_ENUM: range(-1, 8),
            FieldDescriptor.TYPE_INT64: LONG_NUMBERS,
        }
        chosen = rng.choice(choices.get(field.type, NUMBERS))
        if is_repeated:
            value.append(chosen)
        else:
            setattr(message, field.name, chosen)
