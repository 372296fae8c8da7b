"""Parses and formats times for the command line."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from quorate._admin.times import SECONDS as SECONDS  # a released name
from quorate._admin.times import format_time, parse_time
from quorate.runtime.real import real_env

if TYPE_CHECKING:
    _ParamType = click.ParamType[int]
else:  # ParamType is not generic in older releases of click
    _ParamType = click.ParamType


class TimeType(_ParamType):
    """A click parameter type that converts a time to milliseconds since the Unix epoch, with `parse_time`."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        try:
            return parse_time(value, real_env().clock.wall_ms())
        except ValueError as error:
            self.fail(str(error), param, ctx)


TIME = TimeType()


def local_time(moment: datetime | int) -> str:
    """Format a time, or Unix time in milliseconds, in the local time zone, such as 2026-03-01 14:30:00."""
    return format_time(moment.timestamp() * 1000 if isinstance(moment, datetime) else moment)
