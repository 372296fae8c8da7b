"""Compiled SQL92 filters and their cache, used by pulls and pops."""

from __future__ import annotations

from typing import Final

from broker.sql92.errors import InvalidExpression
from broker.sql92.parser import Parser
from broker.storage.records import find_property, properties_dict
from quorate._limits import SQL92_CHARS

LENGTH_MAX: Final = SQL92_CHARS
"""Maximum length of an expression, in characters."""
CACHED_LENGTH_MAX: Final = 262_144
"""Capacity of the filter cache, measured as the total characters of all cached expressions."""
_ENTRY_OVERHEAD: Final = 32
"""Number of characters added to each expression's length when it is counted against the cache's capacity."""
_SEARCHED_MAX: Final = 8
"""A filter that uses at most this many properties searches a message for each of them separately.

A filter that uses more parses all of the message's properties into a dict.
"""
_PARSE_SEARCHES: Final = 2
"""That may take as long as this many searches."""


class Filter:
    """A compiled SQL92 filter. `size` is the number of nodes in its syntax tree, a measure of its cost per message."""

    __slots__ = ("_evaluate", "_names", "_searched", "ignored_from", "searches", "size")

    def __init__(self, expression: str) -> None:
        """Compile `expression`. Raises InvalidExpression."""
        parser = Parser(expression)
        condition = parser.parse()
        self._evaluate = condition.evaluate
        self.size = max(condition.size, len(parser.names))  # the names in an operand that was dropped are looked up too
        self.searches = parser.searches + _PARSE_SEARCHES * (len(parser.names) > _SEARCHED_MAX)
        """The number of CONTAINS terms, each of which may examine a whole property slowly, or their equivalent."""
        self._names = [name.encode() for name in parser.names]
        self._searched = [name + b"\x01" for name in self._names]
        self.ignored_from = parser.ignored_from
        """The 1-based position of any extra text after the complete expression, or None. RocketMQ ignores such text."""

    def evaluate(self, data: bytes, start: int, end: int) -> bool | None:
        """Evaluate the filter on the properties in data[start:end]. Raises ValueError if a comparison is invalid."""
        if len(self._searched) <= _SEARCHED_MAX:
            values = [find_property(data, name, start, end) for name in self._searched]
        else:
            pairs = properties_dict(data[start:end])
            values = [pairs.get(name) for name in self._names]
        outcome: bool | None = self._evaluate(values)
        return outcome

    def matches(self, data: bytes, start: int, end: int) -> bool:
        """Return whether a message's properties match. As in RocketMQ, an evaluation error counts as no match."""
        try:
            return self.evaluate(data, start, end) is True
        except ValueError:
            return False


class FilterCache:
    """Caches compiled filters and compile errors by expression, because every pull repeats its expression."""

    def __init__(self) -> None:
        self._found: dict[str, Filter | tuple[str, int]] = {}
        self._length = 0

    def get(self, expression: str) -> Filter:
        """Return the compiled filter for `expression`. Raises InvalidExpression."""
        found = self._found.get(expression) or self._compile(expression)
        if isinstance(found, Filter):
            return found
        raise InvalidExpression(*found)

    def _compile(self, expression: str) -> Filter | tuple[str, int]:
        if len(expression) > LENGTH_MAX:
            return f"it has more than {LENGTH_MAX} characters", LENGTH_MAX + 1
        try:
            found: Filter | tuple[str, int] = Filter(expression)
        except InvalidExpression as error:
            found = error.what, error.position
        if self._length > CACHED_LENGTH_MAX:
            self._found.clear()
            self._length = 0
        self._found[expression] = found
        self._length += len(expression) + _ENTRY_OVERHEAD
        return found


filter_of: Final = FilterCache().get
"""Returns the compiled filter for an expression from the process-wide cache. Raises InvalidExpression."""
