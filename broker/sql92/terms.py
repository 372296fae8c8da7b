"""The nodes ("terms") of an SQL92 syntax tree. Each is type-checked as in RocketMQ and compiled to a closure.

A closure takes a message's property values and returns True, False, None (SQL null), a string or a number. It raises
ValueError where RocketMQ's evaluation fails, for example on a string that should be a number.

RocketMQ treats null inconsistently, and this module copies that. If a message has no property `x`, then `x = 5` is null
but `5 = x` is false.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Sequence
from enum import Enum
from functools import lru_cache
from typing import Any, Final

from attrs import define

from broker.sql92.errors import InvalidExpression
from broker.sql92.numbers import LONG_BITS, number

DEPTH_MAX: Final = 100
"""Maximum nesting of terms, so that neither parsing nor evaluation can overflow the stack."""

Values = Sequence[bytes | None]
"""One message's values of the properties that an expression uses. A missing property is None.

The values are in the order in which the properties first appear in the expression.
"""
Evaluate = Callable[[Values], Any]
Test = Callable[[Any, Any], bool]


class Kind(Enum):
    """The type of a subexpression's non-null values.

    The type is known at compile time, because message properties are always strings.
    """

    TEXT = "text"
    NUMBER = "number"
    BOOLEAN = "boolean"
    NOTHING = "nothing"


@define(eq=False)
class Term:
    """A compiled subexpression that starts at position `at` of the expression.

    If the term is just a property name, `slot` is that property's index in the values passed to `evaluate`.
    """

    kind: Kind
    evaluate: Evaluate
    at: int
    depth: int = 0
    size: int = 1
    """Number of terms in this subexpression, including itself. A long text that is searched for counts as several."""
    slot: int | None = None
    is_constant: bool = False
    value: Any = None
    """The term's value, if the term is a constant."""


def _made_of(parts: Sequence[Term], at: int, evaluate: Evaluate, kind: Kind = Kind.BOOLEAN) -> Term:
    depth = 1 + max(part.depth for part in parts)
    if depth > DEPTH_MAX:
        raise too_deep(at)
    return Term(kind, evaluate, at, depth, 1 + sum(part.size for part in parts))


def too_deep(at: int) -> InvalidExpression:
    return InvalidExpression(f"more than {DEPTH_MAX} terms are nested", at + 1)


# --------------------------------------------------------------------------------------------------- single values


def property_at(slot: int, at: int) -> Term:
    return Term(Kind.TEXT, lambda values: values[slot], at, slot=slot)


def constant(kind: Kind, value: Any, at: int) -> Term:
    return Term(kind, lambda _values: value, at, is_constant=True, value=value)


def integer(text: str, at: int) -> Term:
    """Compile an integer literal such as 5 or 5L."""
    value = int(text.rstrip("lL")) if len(text) <= 20 else 1 << LONG_BITS
    if value >> (LONG_BITS - 1):
        raise InvalidExpression(f"the number is too large: {(1 << LONG_BITS - 1) - 1} is the largest", at + 1)
    return constant(Kind.NUMBER, value, at)


def real(text: str, at: int) -> Term:
    """Compile a floating-point literal such as 1.5 or 2e3. As in RocketMQ, it must not be zero."""
    value = float(text)
    if value == 0:
        raise InvalidExpression("RocketMQ rejects a zero with a decimal point: write 0", at + 1)
    if value == float("inf"):
        raise InvalidExpression("the number is too large", at + 1)
    return constant(Kind.NUMBER, value, at)


def negative(term: Term, at: int) -> Term:
    """Compile `-term`. The result is null unless `term` is numeric. Message properties do not count as numeric."""
    evaluate = term.evaluate
    if term.kind is Kind.NUMBER:
        return _made_of([term], at, lambda values: -evaluate(values), term.kind)

    def nothing(values: Values) -> None:
        evaluate(values)

    return _made_of([term], at, nothing, Kind.NOTHING)


# ------------------------------------------------------------------------------------------------------ and, or, not


def as_condition(term: Term) -> Term:
    """Convert a term to a boolean condition. Raises InvalidExpression for a value such as a number or a string.

    A property name used as a condition evaluates to false if the message has that property, and to null otherwise.
    """
    if term.kind is Kind.BOOLEAN or (term.kind is Kind.NOTHING and term.is_constant):
        return term
    slot = term.slot
    if slot is None:
        raise InvalidExpression("this is a value, not a condition: compare it with something", term.at + 1)
    return _made_of([term], term.at, lambda values: None if values[slot] is None else False)


def all_of(terms: Sequence[Term]) -> Term:
    if len(terms) == 1:
        return terms[0]
    conditions = [as_condition(term) for term in terms]
    parts = [condition.evaluate for condition in conditions]

    def evaluate(values: Values) -> bool | None:
        result: bool | None = True
        for part in parts:
            outcome = part(values)
            if outcome is False:
                return False
            if outcome is None:
                result = None
        return result

    return _made_of(conditions, terms[0].at, evaluate)


def any_of(terms: Sequence[Term]) -> Term:
    if len(terms) == 1:
        return terms[0]
    conditions = [as_condition(term) for term in terms]
    parts = [condition.evaluate for condition in conditions]

    def evaluate(values: Values) -> bool | None:
        result: bool | None = False
        for part in parts:
            outcome = part(values)
            if outcome:
                return True
            if outcome is None:
                result = None
        return result

    return _made_of(conditions, terms[0].at, evaluate)


def negation(term: Term, at: int) -> Term:
    evaluate = as_condition(term).evaluate

    def opposite(values: Values) -> bool | None:
        outcome = evaluate(values)
        return None if outcome is None else not outcome

    return _made_of([term], at, opposite)


# -------------------------------------------------------------------------------------------------------- comparisons

ORDERS: Final[dict[str, Test]] = {">": operator.gt, ">=": operator.ge, "<": operator.lt, "<=": operator.le}


def in_order(left: Term, sign: str, right: Term) -> Term:
    """Compile `<`, `<=`, `>` or `>=`. The operands are always compared as numbers."""
    for term in (left, right):
        if term.kind is Kind.BOOLEAN or (term.is_constant and term.kind is not Kind.NUMBER):
            raise InvalidExpression(f"{sign} compares numbers only", term.at + 1)
    test = _as_numbers(ORDERS[sign], left.kind, right.kind)
    first, second = left.evaluate, right.evaluate

    def evaluate(values: Values) -> bool | None:
        one = first(values)
        if one is None:
            return None
        other = second(values)
        return None if other is None else test(one, other)

    return _made_of([left, right], left.at, evaluate)


def between(term: Term, low: Term, high: Term) -> Term:
    conditions = [in_order(term, ">=", low), in_order(term, "<=", high)]
    if low.is_constant and high.is_constant and high.value < low.value:
        raise InvalidExpression("BETWEEN needs the lower bound first", low.at + 1)
    return _range_test(term, all_of, conditions)


def outside(term: Term, low: Term, high: Term) -> Term:
    """Compile `term NOT BETWEEN low AND high`."""
    return _range_test(term, any_of, [in_order(term, "<", low), in_order(term, ">", high)])


def _range_test(term: Term, combine: Callable[[Sequence[Term]], Term], conditions: list[Term]) -> Term:
    """Only a term that is always null can contain another range. Evaluating it twice would take exponential time."""
    return conditions[0] if term.kind is Kind.NOTHING else combine(conditions)


def equal(left: Term, right: Term) -> Term:
    for term in (left, right):
        if term.is_constant and term.value is None:
            raise InvalidExpression("nothing equals NULL: write IS NULL", term.at + 1)
    if left.is_constant and left.kind is Kind.BOOLEAN and right.is_constant and right.kind is not Kind.BOOLEAN:
        raise InvalidExpression("a condition never equals a value", right.at + 1)
    test = _equality_of(left.kind, right.kind)
    first, second = left.evaluate, right.evaluate

    def evaluate(values: Values) -> bool | None:
        one, other = first(values), second(values)
        if one is None:
            return True if other is None else None
        return other is not None and test(one, other)

    return _made_of([left, right], left.at, evaluate)


def is_null(term: Term) -> Term:
    evaluate = term.evaluate
    return _made_of([term], term.at, lambda values: evaluate(values) is None)


def _as_numbers(test: Test, left: Kind, right: Kind) -> Test:
    """Wrap the comparison `test` so that it first parses string operands as numbers.

    `left` and `right` are the operand types. Unlike in RocketMQ, any numeric notation is accepted.
    """
    if left is Kind.TEXT and right is Kind.TEXT:
        return lambda one, other: test(number(one), number(other))
    if left is Kind.TEXT:
        return lambda one, other: test(number(one), other)
    if right is Kind.TEXT:
        return lambda one, other: test(one, number(other))
    return test


def _equality_of(left: Kind, right: Kind) -> Test:
    if left is right:
        return operator.eq
    if left is Kind.TEXT and right is Kind.BOOLEAN:
        return lambda text, condition: (text.lower() == b"true") is condition
    if left is Kind.BOOLEAN and right is Kind.TEXT:
        return _reject_text
    if Kind.BOOLEAN in (left, right):
        return lambda _one, _other: False
    return _as_numbers(operator.eq, left, right)


def _reject_text(_condition: bool, text: bytes) -> bool:
    raise ValueError(f"RocketMQ cannot compare a condition with the string {text[:64]!r}; swap the operands")


# --------------------------------------------------------------------------------------------------------------- texts


@lru_cache(maxsize=1_024)
def _pattern_of(text: bytes) -> re.Pattern[bytes]:
    return re.compile(re.escape(text))


def _contains(value: bytes, text: bytes) -> bool:
    """For texts of medium length, `in` can take the product of both lengths, whereas `re` takes linear time."""
    return bool(_pattern_of(text).search(value)) if 8 < len(text) < 100 and len(value) > 1_024 else text in value


SEARCHES: Final[dict[str, Callable[[bytes, bytes], bool]]] = {
    "CONTAINS": _contains,
    "STARTSWITH": bytes.startswith,
    "ENDSWITH": bytes.endswith,
}


def has_text(term: Term, search: str, text: bytes, *, wanted: bool) -> Term:
    """Compile `term CONTAINS text`, or STARTSWITH or ENDSWITH, depending on `search`.

    If `wanted` is false, compile the negated form, such as NOT CONTAINS. Negated or not, the result is false if `term`
    is null or `text` is empty.
    """
    evaluate, find = term.evaluate, SEARCHES[search]
    if not text:
        return _made_of([term], term.at, lambda _values: False)

    def matches(values: Values) -> bool:
        value = evaluate(values)
        return isinstance(value, bytes) and find(value, text) is wanted

    found = _made_of([term], term.at, matches)
    found.size += len(text) // 16  # a search may compare the whole text at each position
    return found


def is_one_of(term: Term, texts: frozenset[bytes], *, wanted: bool) -> Term:
    """Compile `term IN ('text', ...)`, or NOT IN if `wanted` is false."""
    slot = term.slot
    if slot is None:
        raise InvalidExpression("only a property can be IN a list", term.at + 1)

    def evaluate(values: Values) -> bool | None:
        value = values[slot]
        return None if value is None else (value in texts) is wanted

    return _made_of([term], term.at, evaluate)
