"""Paging of the listings that grow with the number of topics, consumer groups or clients, a Quorate extension.

A request asks for a page with the header field `after`, which is empty for the first page. If more follows, the
response has the field `next`, whose value is the `after` of the next request. A request without `after` gets the whole
listing, or an error if that exceeds the frame limit. Nodes without paging ignore `after`, and so return one page.

A listing is sorted by name. A name that exists throughout appears exactly once, whatever else changes between pages.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator
from itertools import filterfalse
from typing import Final

from quorate._limits import FRAME_BYTES, PAGE_BYTES, PAGE_ROWS
from quorate.remoting.errors import BodyError

AFTER: Final = "after"
NEXT: Final = "next"
_NAMES_AT_ONCE: Final = 256


class ListingTooLarge(BodyError):
    """A listing has outgrown the frame limit while it was being built."""

    def __init__(self) -> None:
        super().__init__(
            f"the response exceeds the frame limit of {FRAME_BYTES} bytes; ask for less at once, or use a tool that "
            "requests pages, such as the quorate command"
        )


class Page:
    """Decides where one response to a listing ends. `after` is None if the request is for the whole listing."""

    def __init__(self, after: str | None = None) -> None:
        self._is_whole = after is None
        self._nbytes = 0
        self._rows = 0
        self._last: str | None = None
        self.after = after or ""
        self.next: str | None = None
        """The last name of this page, if another page follows."""

    def take(self, names: Iterable[str]) -> Iterator[str]:
        """Yield the ascending `names` that belong to this page. Call `count` for whatever each adds to the response."""
        for name in names:
            if self.after and name <= self.after:
                continue
            if not self._is_whole and (self._nbytes >= PAGE_BYTES or self._rows >= PAGE_ROWS):
                self.next = self._last
                return
            self._rows += 1
            self._last = name
            yield name

    def count(self, nbytes: int, rows: int = 0) -> None:
        """Count bytes of the response, and `rows` of work besides the names. Raises ListingTooLarge."""
        self._nbytes += nbytes
        self._rows += rows
        if self._nbytes > FRAME_BYTES:
            raise ListingTooLarge

    @property
    def fields(self) -> dict[str, str] | None:
        """The header fields of the response."""
        return None if self.next is None else {NEXT: self.next}


class SortedNames:
    """A sorted set of names, with which a page of a large table is found without sorting the table."""

    __slots__ = ("_names",)

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._names = sorted(names)

    def add(self, name: str) -> None:
        at = bisect_left(self._names, name)
        if self._names[at : at + 1] != [name]:
            self._names.insert(at, name)

    def discard(self, name: str) -> None:
        at = bisect_left(self._names, name)
        if self._names[at : at + 1] == [name]:
            del self._names[at]

    def discard_all(self, names: Collection[str]) -> None:
        """Each `discard` moves the later names, so for many names it is faster to build the list again."""
        if len(names) > _NAMES_AT_ONCE:
            self._names = list(filterfalse(set(names).__contains__, self._names))
            return
        for name in names:
            self.discard(name)

    def at(self, start: int = 0, stop: int | None = None) -> list[str]:
        """Return the names from position `start` to just before position `stop`."""
        return self._names[start:stop]

    def after(self, name: str = "") -> Iterator[str]:
        """Yield the names that follow `name`. The set may change meanwhile, and a name just removed may be yielded."""
        while names := self._names[(at := bisect_right(self._names, name)) : at + _NAMES_AT_ONCE]:
            yield from names
            name = names[-1]

    def starting_with(self, prefix: str) -> list[str]:
        return self._names[bisect_left(self._names, prefix) : bisect_left(self._names, prefix + "\U0010ffff")]
