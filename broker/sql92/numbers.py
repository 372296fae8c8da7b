"""Parses numeric property values in Java's notations. Any other text raises ValueError."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

LONG_BITS: Final = 64

_INTEGER = re.compile(r"([+-]?)(?=\d)0*+(\d{0,40})")
_REAL = re.compile(r"[+-]?(?:\d++(?:\.\d*+)?|\.\d++)(?:[eE][+-]?\d++)?[fFdD]?", re.ASCII)
_NON_FINITE: Final = {b"NaN": 1, b"Infinity": 1, b"+NaN": 1, b"+Infinity": 1, b"-NaN": 1, b"-Infinity": -1}
_SHORT: Final = 19
_JAVA_BLANKS: Final = bytes(range(33))


def number(text: bytes) -> int | float:
    """Parse an integer or floating-point number. Integers are returned as `int`, so large ones lose no precision."""
    if len(text) <= _SHORT and text.isdigit():
        return int(text)
    return _parse(text)


@lru_cache(maxsize=64)  # each of a filter's many terms may compare the same long property
def _parse(text: bytes) -> int | float:
    found = _INTEGER.fullmatch(text.strip(_JAVA_BLANKS).decode())
    return int(f"{found[1]}0{found[2]}") if found is not None else _double(text)


def _double(text: bytes) -> float:
    """Parse a float like Java's `Double.valueOf`, but without support for hexadecimal notation.

    NaN is returned as infinity, because Java orders NaN above all other numbers.
    """
    text = text.strip(_JAVA_BLANKS)
    if _REAL.fullmatch(text.decode()) is not None:
        return float(text.rstrip(b"fFdD"))
    if text not in _NON_FINITE:
        raise ValueError(f"not a number: {text[:64]!r}")
    return float("inf") * _NON_FINITE[text]
