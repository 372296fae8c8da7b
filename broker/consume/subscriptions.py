"""Subscriptions: a consumer's filter for a topic, either a list of tags or an SQL92 expression."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, lru_cache
from hashlib import sha256
from typing import Final

from attrs import evolve, frozen

from broker.shares import Shares, text_bytes
from broker.sql92.errors import InvalidExpression
from broker.sql92.filters import Filter, filter_of
from broker.state.task_readers import Filters
from broker.storage.records import find_property, tag_key
from quorate._limits import FILTER_CHARS, WAITING_FILTER_CHARS
from quorate.remoting.codes import SQL92, TAG
from quorate.remoting.message import java_hash
from quorate.remoting.names import validate_size

ALL: Final = "*"
SLOT_BYTES: Final = 1_024
"""A waiting request counts once more for each such part of what it keeps besides its filter."""
_TERMS_PER_SLOT: Final = 2
"""This many nodes of a compiled SQL92 filter take about as much memory as a waiting request."""

JAVA_BLANKS: Final = "".join(map(chr, range(33)))
"""The characters that Java's `String.trim` removes. Python's `strip` would also remove Unicode whitespace."""
_CACHED_CHARS_MAX: Final = 1_048_576
_ENTRY_CHARS: Final = 256
"""The cache counts each expression as this much longer, for the memory of its entry."""
_cache: dict[str, frozenset[bytes] | None] = {}
_cached_chars = 0


def validate_filter(expression: str | None) -> str | None:
    """Return an error message if a filter expression of any type is too long, else None."""
    return validate_size("the filter expression", len(expression or ""), FILTER_CHARS)


def waiting_slots(expression: str | None, kind: str | None = None, kept_bytes: int = 0) -> int:
    """Return how much of the limit on waiting requests a pull or pop takes with its filter, and what else it keeps."""
    texts = (text_bytes(expression or "") + text_bytes(kind or "")) // WAITING_FILTER_CHARS
    return 1 + texts + kept_bytes // SLOT_BYTES


class WaitingSlots(Shares):
    """The shares of waiting requests. A compiled filter counts once for each user that waits with it."""

    def __init__(self) -> None:
        super().__init__()
        self._filters: dict[tuple[str, Filter], int] = {}
        """The number of requests by user and filter."""

    def count(self, sign: int, user: str, slots: int, wanted: Filter | None) -> None:
        """Add (1) or remove (-1) a request."""
        self.add(user, sign * slots)
        if wanted is None:
            return
        for compiled in wanted.sql92 if isinstance(wanted, AnyFilter) else [wanted]:
            before = self._filters.pop((user, compiled), 0)
            if before + sign:
                self._filters[user, compiled] = before + sign
            if not (before and before + sign):
                self.add(user, sign * (compiled.size // _TERMS_PER_SLOT))


def is_tag_type(expression_type: str | None) -> bool:
    """Return whether an expression type denotes tags: it is absent, empty or TAG."""
    return not expression_type or expression_type == TAG


def split_tags(expression: str | None) -> list[str]:
    """Return the tags of an expression such as `a || b`, or an empty list for `*`."""
    if not expression or expression == ALL:
        return []
    return [tag for tag in (part.strip(JAVA_BLANKS) for part in expression.split("||")) if tag]


def tag_hashes(expression: str | None) -> frozenset[bytes] | None:
    """Return the `tag_key` of each tag that an expression accepts, or None if it accepts all messages.

    Results are cached.
    """
    global _cached_chars
    if not expression or expression == ALL:
        return None
    try:
        return _cache[expression]
    except KeyError:
        pass
    tags = split_tags(expression)
    hashes = frozenset(tag_key(java_hash(tag)) for tag in tags) if tags and ALL not in tags else None
    if _cached_chars >= _CACHED_CHARS_MAX:
        _cache.clear()
        _cached_chars = 0
    _cached_chars += len(expression) + _ENTRY_CHARS
    _cache[expression] = hashes
    return hashes


def for_grpc(kind: str, expression: str) -> str:
    """Return a gRPC client's filter in the form of remoting clients. Unlike those, it keeps all that `a || *` gets."""
    has_star = kind == TAG and ALL in expression and len(expression) <= FILTER_CHARS
    return ALL if has_star and ALL in split_tags(expression) else expression


def as_filters(kind: str | None, expression: str | None) -> Filters:
    """Return a consumer's filter as [[type, expression]], or an empty list if it matches everything.

    Remoting clients take the `*` in `a || *` or `* ` for a tag, and drop the other messages that the broker sends them.
    """
    is_tags = is_tag_type(kind)
    if not expression or (is_tags and not split_tags(expression)):
        return []
    return [[TAG, "||".join(sorted(set(split_tags(expression))))] if is_tags else [SQL92, expression]]


@lru_cache(maxsize=32)  # each attempt of a pop from a work queue needs those of its whole group
def _tags_of(expression: str) -> frozenset[bytes]:
    return frozenset(tag.encode() for tag in expression.split("||"))


class AnyFilter(Filter):
    """Matches what any of some valid [type, expression] filters matches, or everything if there are none.

    It compares the tags themselves, as clients do, and not their hashes.
    """

    def __init__(self, filters: Sequence[Sequence[str]]) -> None:
        self._tags = [_tags_of(text) for kind, text in filters if kind == TAG]
        self.sql92 = [filter_of(text) for kind, text in filters if kind != TAG]
        self.size = 1 + sum(each.size for each in self.sql92)
        self.searches = sum(each.searches for each in self.sql92)

    def evaluate(self, data: bytes, start: int, end: int) -> bool:
        tag = find_property(data, b"TAGS\x01", start, end) if self._tags else None
        if not (self._tags or self.sql92) or any(tag in each for each in self._tags):
            return True
        return any(each.matches(data, start, end) for each in self.sql92)


@frozen
class Subscription:
    """A consumer group's subscription to one topic."""

    topic: str
    expression: str = ALL
    version: int = 0
    expression_type: str = TAG
    class_filter: bool = False
    valid_expression: str | None = None
    """The group's newest SQL92 expression that compiles."""
    valid_version: int = 0
    """The version of `valid_expression`."""

    @property
    def filters(self) -> Filters:
        return as_filters(self.expression_type, self.expression)

    @cached_property
    def digest(self) -> bytes:
        """Identifies `filters`, which are slow to parse and too large to keep. It is empty if they are."""
        return sha256(repr(filters).encode()).digest() if (filters := self.filters) else b""

    @classmethod
    def of(
        cls, topic: str, expression: str | None, version: int, expression_type: str | None, class_filter: bool = False
    ) -> Subscription:
        """Build a subscription from the fields of a consumer's heartbeat.

        The heartbeat also has a list of tags. That list is ignored, and the tags are parsed from `expression`.
        """
        return cls(topic, expression or ALL, version, expression_type or TAG, class_filter)

    def compiled(self) -> Subscription:
        """Return this subscription with its `valid_expression`, if it has an SQL92 expression that compiles."""
        is_valid = self.expression_type == SQL92 and self.fault is None
        result = evolve(self, valid_expression=self.expression, valid_version=self.version) if is_valid else self
        if self.expression != ALL:
            _ = result.digest  # otherwise one pull would compute those of all members
        return result

    @property
    def tags(self) -> list[str]:
        """The tags of a tag expression. They are not kept, because they take many times the expression's memory."""
        return split_tags(self.expression) if self.expression_type == TAG else []

    def in_place_of(self, old: Subscription, version: int) -> Subscription:
        """Return a copy of this subscription with the given `version`, to replace the subscription `old`.

        If the new SQL92 expression is invalid, the copy keeps filtering with the last valid expression of `old`.
        """
        if self.expression_type != SQL92:
            return evolve(self, version=version)
        if self.valid_expression == self.expression:
            return evolve(self, version=version, valid_version=version)
        return evolve(self, version=version, valid_expression=old.valid_expression, valid_version=old.valid_version)

    def is_like(self, other: Subscription) -> bool:
        """Return whether both subscriptions have the same filter, ignoring their versions."""
        return (self.expression, self.expression_type, self.class_filter) == (
            other.expression,
            other.expression_type,
            other.class_filter,
        )

    @property
    def fault(self) -> str | None:
        """The error message if the SQL92 expression does not compile, or None."""
        try:
            filter_of(self.expression)
        except InvalidExpression as error:
            return str(error)
        return None

    @property
    def hashes(self) -> frozenset[bytes] | None:
        return tag_hashes(self.expression) if self.expression_type == TAG else None
