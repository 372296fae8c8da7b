"""Formats plain-text tables and numbers. It avoids rich, whose import takes a tenth of a second."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Iterable, Sequence
from itertools import chain

import click

from quorate.runtime.escaping import printable as printable
from quorate.runtime.escaping import unescaped
from quorate.runtime.system.processes import terminal_columns

YES_OR_NO = {True: "yes", False: "no", None: "unknown"}
CELL_CHARS = 70


def table(headings: Sequence[str], rows: Iterable[Sequence[object]], columns: int | None = None) -> str:
    """Format a plain-text table, with numbers aligned right.

    `columns` is the maximum width in characters, by default the terminal's. A wider table is split into several tables,
    one below the other, and each repeats the first column.
    """
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    widths = [max(len(h), *(len(row[i]) for row in cells)) if cells else len(h) for i, h in enumerate(headings)]
    right = [bool(cells) and all(_is_number(row[i]) for row in cells) for i in range(len(headings))]

    def line(row: Sequence[str], block: Sequence[int]) -> str:
        return "  ".join(row[i].rjust(widths[i]) if right[i] else row[i].ljust(widths[i]) for i in block).rstrip()

    blocks = _blocks(widths, columns if columns is not None else terminal_columns())
    return "\n\n".join("\n".join([line(headings, block), *(line(row, block) for row in cells)]) for block in blocks)


def _blocks(widths: Sequence[int], columns: int | None) -> list[list[int]]:
    """Split a table into parts at most `columns` characters wide, and return the column indexes of each part."""
    blocks: list[list[int]] = [[0]]
    for number in range(1, len(widths)):
        block = [*blocks[-1], number]
        if columns is not None and len(block) > 2 and sum(widths[i] + 2 for i in block) - 2 > columns:
            blocks.append([0, number])
        else:
            blocks[-1] = block
    return blocks


def paragraph(text: str, first: str, others: str, columns: int | None = None) -> str:
    """Word-wrap `text` to `columns` (by default the terminal's width). The first line is prefixed with `first`, and the
    rest with `others`."""
    columns = columns if columns is not None else terminal_columns()
    if columns is None:
        return first + text
    return textwrap.fill(
        text, columns, initial_indent=first, subsequent_indent=others, break_long_words=False, break_on_hyphens=False
    )


def _is_number(text: str) -> bool:
    return not text.strip("0123456789,.-") and text != ""


def shortened(text: str | None) -> str:
    """Return the beginning of a text for a table's cell, or a dash if there is none."""
    return "-" if not text else text if len(text) <= CELL_CHARS else f"{text[:CELL_CHARS]}..."


def number(value: int | float | None) -> str:
    """Format a number with thousands separators, or return a dash for None."""
    return "-" if value is None else f"{value:,.0f}"


def queue_field(name: str | None) -> dict[str, str]:
    """Return the JSON field of a topic or a consumer group that is a Celery queue, or no field for another."""
    return {"celery_queue": name} if name else {}


def ago(elapsed_ms: int) -> str:
    """Format a duration in one unit, such as '3 s', '12 min' or '4 h'."""
    seconds = elapsed_ms // 1000
    if seconds < 120:
        return f"{seconds} s"
    if seconds < 7200:
        return f"{seconds // 60} min"
    return f"{seconds // 3600} h"


def print_pieces(pieces: Iterable[str]) -> None:
    """Print a text that may be too long to hold in memory, and a line feed."""
    for piece in pieces:
        sys.stdout.write(piece)
    click.echo()


def print_array(elements: Iterable[Iterable[str]]) -> None:
    """Print a JSON array on one line, given the pieces of each element."""
    separated = (chain(", " if index else "", pieces) for index, pieces in enumerate(elements))
    print_pieces(chain("[", chain.from_iterable(separated), "]"))


def show_progress(text: str) -> None:
    """Replace the current line of stderr, which must be a terminal."""
    click.echo(f"\r{text} ", nl=False, file=unescaped(sys.stderr))
