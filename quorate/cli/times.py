"""Parses and formats times for the command line."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from quorate.runtime.real import real_env

if TYPE_CHECKING:
    _ParamType = click.ParamType[int]
else:  # ParamType is not generic in older releases of click
    _ParamType = click.ParamType

SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
EPOCH_UNITS_MS = {10: 1000, 13: 1}
"""Milliseconds per unit of a Unix time, by its number of digits: 10 digits are seconds, and 13 are milliseconds.

This holds for the years 2001 to 2286.
"""


class TimeType(_ParamType):
    """A click parameter type that converts a time to milliseconds since the Unix epoch.

    It accepts ISO 8601 (`2026-03-01T14:30`, local time by default), an age (`90s`, `30m`, `2h`, `3d`), `now`, and a
    Unix time in seconds or milliseconds.
    """

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        text = value.strip()
        if text == "now":
            return real_env().clock.wall_ms()
        ago = re.fullmatch(r"(\d{1,12})([smhd])", text)
        if ago is not None:
            return max(0, real_env().clock.wall_ms() - 1000 * int(ago[1]) * SECONDS[ago[2]])
        if text.isdecimal() and len(text) in EPOCH_UNITS_MS:
            return int(text) * EPOCH_UNITS_MS[len(text)]
        # `fromisoformat` would read the first eight digits of any longer number as a date.
        if re.match(r"\d{9}|\d+[.,]\d+$", text) is None:
            with suppress(ValueError, OverflowError, OSError):
                return max(0, int(datetime.fromisoformat(text).timestamp() * 1000))
        forms = "2026-03-01T14:30, or 2h for two hours ago, now, or a Unix time of 10 or 13 digits"
        self.fail(f"{value!r} is not a valid time: use {forms}", param, ctx)


TIME = TimeType()


def local_time(moment: datetime) -> str:
    """Format a time in the local time zone, such as 2026-03-01 14:30:00."""
    return f"{moment.astimezone():%Y-%m-%d %H:%M:%S}"
