"""Finds the header fields and the body of each remoting request, by reading the code that its route names."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from inspect import getsource, isfunction, unwrap
from types import CodeType
from typing import Any, Final, NamedTuple

import msgspec

from broker.remoting.routes import Routes
from quorate.remoting.codes import RequestCode
from quorate.remoting.fast_headers import PullHeader, SendHeader

_FIELD: Final = re.compile(r'(require|optional)\(\s*[\w.]+, "(\w+)", (\w+)|ext\.get\("(\w+)"')
_BODY: Final = re.compile(r"(?:decode_(?:strict_)?request|from_plain|body_(?:in_steps|of))\([\w.]+, ([A-Z]\w+)\)")
_HEADERS: Final[dict[str, Any]] = {"decode_send": SendHeader, "send_header_of": SendHeader, "decode_pull": PullHeader}


class Shape(NamedTuple):
    code: RequestCode
    fields: dict[str, str]
    """The type of each header field: "int", "bool" or "str"."""
    required: set[str]
    body: msgspec.inspect.Type | None
    is_deletion: bool

    @property
    def is_send(self) -> bool:
        return "bornTimestamp" in self.fields


def shapes_of(routes: Routes) -> Iterator[Shape]:
    for code, route in routes.items():
        shape = Shape(RequestCode(code), {}, set(), None, "Delete" in route.permission.text)
        for function in _reached([route.handler, route.permission.check], getattr(route.handler, "__self__", None)):
            source = _source(function.__code__)
            for how, name, kind, plain in _FIELD.findall(source):
                shape.fields.setdefault(name or plain, kind or "str")
                shape.required.update([name] * (how == "require"))
            for name in _BODY.findall(source):
                shape = shape._replace(body=msgspec.inspect.type_info(function.__globals__[name]))
            for header in (header for name, header in _HEADERS.items() if name in source):
                for field in (each for each in msgspec.structs.fields(header) if each.encode_name[0] != " "):
                    shape.fields[field.encode_name] = re.findall("int|bool|str", str(field.type))[0]
                    shape.required.update([field.encode_name] * field.required)
        yield shape


def _reached(pending: list[Any], processor: object) -> Iterator[Any]:
    """Yield the `pending` functions, and all functions of the protocol front that they name."""
    seen = set()
    while pending:
        function = unwrap(pending.pop())
        function = getattr(function, "__func__", getattr(function, "func", function))
        if isfunction(function) and function.__module__.startswith("broker.remoting") and function not in seen:
            seen.add(function)
            yield function
            for is_method, name in re.findall(r"(self\.)?(\w+)", _source(function.__code__)):
                pending.append(getattr(type(processor), name, None) if is_method else function.__globals__.get(name))


@cache
def _source(code: CodeType) -> str:
    return getsource(code)
