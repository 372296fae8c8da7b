"""Makes text from clients, nodes and files safe to show in a terminal, a web page or a log."""

from __future__ import annotations

import codecs
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, TextIO, cast
from unicodedata import category

_ACTING: Final = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
"""The Unicode categories of control and formatting characters, surrogates, and line and paragraph separators."""


def printable(text: str, keep: str = "") -> str:
    """Replace control and formatting characters, except those in `keep`, with escapes such as `\\n` and `\\u001b`.

    The notation is JSON's, so a JSON document keeps its meaning.
    """
    if text.isprintable():
        return text
    acting = [each for each in set(text) if category(each) in _ACTING and each not in keep]
    if not acting:
        return text
    return text.translate({ord(each): json.dumps(each)[1:-1] for each in acting})


class _EscapingStream:
    """Wraps a text stream, and escapes all that is written to it except for line feeds and tabs."""

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def write(self, text: str) -> int:
        self.unescaped.write(printable(text, "\n\t"))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unescaped, name)


@contextmanager
def escaped_output() -> Iterator[None]:
    """Escape the control and formatting characters in all that the block writes to stdout and stderr.

    Line feeds and tabs pass, so put a foreign value that must stay on its line through `printable`.
    """
    streams = {name: stream for name in ("stdout", "stderr") if (stream := getattr(sys, name)) is not None}
    for name, stream in streams.items():
        if codecs.lookup(stream.encoding or "utf-8").name == "ascii":
            stream.reconfigure(encoding="utf-8")  # click would do the same, but with a stream that bypasses ours
        setattr(sys, name, _EscapingStream(stream))
    try:
        yield
    finally:
        for name, stream in streams.items():
            if getattr(sys, name) is not None:  # None marks a stream that Python must not flush at exit
                setattr(sys, name, stream)


def unescaped(stream: TextIO) -> TextIO:
    """Return the stream that `escaped_output` has wrapped, for code that writes control characters on purpose."""
    return cast("TextIO", getattr(stream, "unescaped", stream))
