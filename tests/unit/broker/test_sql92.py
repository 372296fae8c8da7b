"""SQL92 filters: what RocketMQ's own evaluator answers, where errors are, and that no expression costs too much."""

from __future__ import annotations

import json
import sys
from typing import Any

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from broker.consume.filters import terms_of
from broker.sql92 import filters
from broker.sql92.errors import InvalidExpression
from broker.sql92.filters import CACHED_LENGTH_MAX, LENGTH_MAX, Filter, FilterCache
from broker.sql92.parser import Parser
from broker.sql92.terms import DEPTH_MAX
from tests.support.trees import TESTS

VECTORS = json.loads((TESTS / "vectors" / "sql92.json").read_text())
PROPERTIES: dict[str, str] = VECTORS["properties"]
MORE_PROPERTIES = PROPERTIES | {"real": "1e3", "blank": " 5 ", "zeros": "007", "float": "5f", "nan": "NaN"}

# What SqlFilter of rocketmq-filter 5.3.3 answers to MORE_PROPERTIES.
MORE_CASES = [
    ("NOT a", "true"), ("NOT a = 5", "false"), ("NOT b IS NULL", "false"), ("5 <> x", "true"),
    ("x = y", "true"), ("TRUE = t", "EVAL_ERROR"), ("b = TRUE", "false"), ("a = NULL", "COMPILE_ERROR"),
    ("a > 0", "true"), ("a > 0.0", "COMPILE_ERROR"), ("a > -0.5", "true"), ("a > c", "true"), ("c > a", "false"),
    ("a > x", "null"), ("b > x OR a = 5", "true"), ("-(b > 4) IS NULL", "EVAL_ERROR"), ("-a IS NULL", "true"),
    ("-(-5) = 5", "true"), ("+a IN ('5')", "true"), ("(a) IN ('5')", "true"), ("5 IN ('5')", "COMPILE_ERROR"),
    ("5 = TRUE", "false"), ("TRUE = 5", "COMPILE_ERROR"), ("TRUE = TRUE", "true"), ("a IS NULL IS NULL", "false"),
    ("'x'", "COMPILE_ERROR"), ("a AND TRUE", "false"), ("x AND TRUE", "null"), ("x OR TRUE", "true"),
    ("a = 5)", "true"), ("(a = 5", "COMPILE_ERROR"), ("a = 5 foo !", "true"), ("a = 5 !", "COMPILE_ERROR"),
    ("a = 5 NOT", "COMPILE_ERROR"), ("a = 5 AND --c", "COMPILE_ERROR"), ("a = 5 AND --c\n b = 'abc'", "true"),
    ("a = 5 /* x", "COMPILE_ERROR"), ("a = --5", "true"), ("a = 9223372036854775808", "COMPILE_ERROR"),
    ("a = 1e400", "COMPILE_ERROR"), ("a=5.", "true"), ("a=5and b='abc'", "true"), ("a BETWEEN 5 AND -9", "false"),
    ("a BETWEEN NULL AND 5", "COMPILE_ERROR"), ("NULL IS NULL", "true"), ("'abc' CONTAINS 'b'", "true"),
    ("5 CONTAINS '5'", "false"), ("a STARTSWITH '5' ENDSWITH '5'", "false"), ("A > 4", "null"),
    ("é = 5", "COMPILE_ERROR"), ("a\u00a0= 5", "COMPILE_ERROR"), ("real > 999.5", "true"), ("real > 999", "EVAL_ERROR"),
    ("blank = 5", "EVAL_ERROR"), ("blank = 5.5", "false"), ("blank > 4.5", "true"), ("zeros = 7", "true"),
    ("float > 4.5", "true"), ("nan > 4.5", "true"), ("nan < 4.5", "false"), ("neg > -4", "true"),
    ("big > 2147483648", "true"), ("a = 5 AND x > 1 AND a = 6", "false"), ("FALSE OR x = 1 OR a = 5", "true"),
]  # fmt: skip

BY_VALUE = {
    "c > 1": "true", "c < 2": "true", "a > 9 OR b = 'abc' AND c > 2": "false", "(a > 9 OR b = 'abc') AND c > 1": "true",
    "big > 1": "true", "real > 999": "true", "blank = 5": "true",
}  # fmt: skip
"""Quorate compares numbers by value where RocketMQ fails because property and literal have different types."""


def encoded(properties: dict[str, str]) -> bytes:
    return b"".join(name.encode() + b"\x01" + value.encode() + b"\x02" for name, value in properties.items())


def outcome_of(expression: str, properties: dict[str, str]) -> str:
    """In the words of the vectors."""
    data = b"before" + encoded(properties)
    try:
        result = Filter(expression).evaluate(data, 6, len(data))
    except InvalidExpression:
        return "COMPILE_ERROR"
    except ValueError:
        return "EVAL_ERROR"
    return {True: "true", False: "false", None: "null"}[result]


@pytest.mark.parametrize("case", VECTORS["cases"], ids=lambda case: case["expression"])
def test_filters_match_the_recorded_results(case: dict[str, Any]) -> None:
    expression, expected = case["expression"], case["result"]
    if expression not in ("e = ''", "e IS NULL"):
        assert outcome_of(expression, PROPERTIES) == BY_VALUE.get(expression, expected)
        return
    # No stored message has an empty value, so only the compiled expression can be asked.
    parser = Parser(expression)
    result = parser.parse().evaluate([PROPERTIES[name].encode() for name in parser.names])
    assert str(result).lower() == expected


@pytest.mark.parametrize(("expression", "expected"), MORE_CASES)
def test_more_answers_of_rocketmq(expression: str, expected: str) -> None:
    assert outcome_of(expression, MORE_PROPERTIES) == BY_VALUE.get(expression, expected)


@pytest.mark.parametrize(
    ("expression", "value", "expected"),
    [
        ("x > 1000", "1500.50", "true"),
        ("1000 < x", "999.99", "false"),
        ("x > 0", "1801011200000", "true"),
        ("x = 5", "5.0", "true"),
        ("x <> 5", "5.5", "true"),
        ("x BETWEEN 1 AND 2", "1.5", "true"),
        ("x NOT BETWEEN 1 AND 2", "2.5", "true"),
        ("x > 3000000000", "3000000000.5", "true"),
        ("x > 9007199254740992", "9007199254740993", "true"),
        ("x > 9223372036854775807", "9223372036854775808", "true"),
        ("x < -1", "-" + "9" * 50, "true"),
        ("x > 1", "1_000", "EVAL_ERROR"),
    ],
)
def test_numbers_compare_by_value(expression: str, value: str, expected: str) -> None:
    assert outcome_of(expression, {"x": value}) == expected


@pytest.mark.parametrize(
    ("expression", "position", "words"),
    [
        ("", 1, "a property or a value should be here, not the end"),
        ("a > 5 AND", 10, "not the end"),
        ("a > 5 AND b > 'x'", 15, "> compares numbers only"),
        ("a != 5", 3, "'!' means nothing here"),
        ("a = 'x", 5, "closing quote"),
        ("a > 1 /* b", 7, "closing */"),
        ("t IS TRUE", 6, "NULL or NOT NULL should be here, not 'TRUE'"),
        ("a IN (5)", 7, "a text in single quotes should be here, not '5'"),
        ("a NOT > 5", 7, "BETWEEN, IN, CONTAINS"),
        ("a BETWEEN 9 AND 1", 11, "the lower bound first"),
        ("a = 1 OR 5", 10, "not a condition"),
        ("a = NULL", 5, "write IS NULL"),
    ],
)
def test_errors_say_where(expression: str, position: int, words: str) -> None:
    with pytest.raises(InvalidExpression) as caught:
        Filter(expression)
    assert caught.value.position == position and words in str(caught.value)
    assert f"character {position}:" in str(caught.value)


def test_text_that_is_ignored_is_noticed() -> None:
    assert Filter("a = 5").ignored_from is None
    assert Filter("a = 5 -- or six\n").ignored_from is None
    assert Filter("a LIKE 'x'").ignored_from == 3


@pytest.mark.parametrize("names", [1, 8, 9, 40])
def test_a_filter_reads_any_number_of_properties(names: int) -> None:
    """Above some number they are read in another way."""
    properties = {f"p{number}": str(number) for number in range(names)}
    data = encoded(properties)
    found = Filter(" AND ".join(f"p{number} = {number}" for number in range(names)))
    assert found.matches(data, 0, len(data))
    data = encoded(properties | {f"p{names - 1}": "other"})
    assert not found.matches(data, 0, len(data)), "what cannot be compared is not delivered"


def frames_left(frames: int, expression: str, data: bytes) -> bool:
    """Compile and evaluate with only so many frames left on the stack."""
    depth, frame = 0, sys._getframe()
    while frame is not None:
        depth, frame = depth + 1, frame.f_back  # type: ignore[assignment]
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(depth + frames)
    try:
        return Filter(expression).matches(data, 0, len(data))
    finally:
        sys.setrecursionlimit(before)


@pytest.mark.parametrize(
    ("shape", "times"),
    [
        (("(", "a = 5 AND b = 'x' OR a = 5", ")"), DEPTH_MAX - 3),
        (("NOT (", "a = 5", ")"), DEPTH_MAX // 2 - 2),
        (("", "a = 5", " = TRUE"), DEPTH_MAX - 2),
    ],
)
def test_nesting_has_a_limit_that_the_stack_allows(shape: tuple[str, str, str], times: int) -> None:
    opening, inner, closing = shape
    data = encoded({"a": "5", "b": "abc"})
    assert frames_left(600, opening * times + inner + closing * times, data)
    with pytest.raises(InvalidExpression, match=f"more than {DEPTH_MAX} terms are nested"):
        Filter(opening * 1_000 + inner + closing * 1_000)


def test_length_has_a_limit() -> None:
    longest = " " * (LENGTH_MAX - 5) + "a = 5"
    assert FilterCache().get(longest)
    with pytest.raises(InvalidExpression, match=f"more than {LENGTH_MAX} characters"):
        FilterCache().get(longest + " ")


def test_the_cache_is_bounded_and_knows_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    cache, compiled = FilterCache(), []

    class Noted(Filter):
        def __init__(self, expression: str) -> None:
            compiled.append(expression)
            super().__init__(expression)

    monkeypatch.setattr(filters, "Filter", Noted)
    assert cache.get("a = 5") is cache.get("a = 5")
    for _ in range(2):
        with pytest.raises(InvalidExpression):
            cache.get("a =")
    assert compiled == ["a = 5", "a ="]
    for number in range(2 * CACHED_LENGTH_MAX // LENGTH_MAX):
        cache.get(" " * (LENGTH_MAX - 10) + f"a = {number}")
    cache.get("a = 5")
    assert compiled.count("a = 5") == 2


WORDS = st.sampled_from([
    "a", "b", "x", "5", "0", "1.5", "1e999", "'5'", "''", "'", "(", ")", ",", "=", "<>", "<", ">=", "+", "-", "--",
    "/*", "*/", "!", "\n", "\x00", "\ud800", "\u0665", "AND", "OR", "NOT", "IN", "IS", "NULL", "TRUE", "BETWEEN",
    "CONTAINS",
])  # fmt: skip


@seed(13)
@settings(max_examples=400)
@given(st.lists(WORDS, max_size=14).map(" ".join) | st.text(max_size=30), st.binary(max_size=30))
def test_any_text_is_a_filter_or_wrong_at_a_place(expression: str, value: bytes) -> None:
    try:
        found = Filter(expression)
    except InvalidExpression as error:
        assert 1 <= error.position <= len(expression) + 1
    else:
        data = b"a\x01" + value + b"\x02b\x015\x02"
        assert found.matches(data, 0, len(data)) in (True, False)


@pytest.mark.parametrize(("ending", "is_found"), [(b"0.*(1", True), (b"0x(1", False)])
def test_a_long_text_is_found_literally_in_a_long_value(ending: bytes, is_found: bool) -> None:
    properties = b"a\x01" + b"0" * 2_000 + ending + b"\x02"
    assert Filter(f"a CONTAINS '{'0' * 20}.*(1'").matches(properties, 0, len(properties)) == is_found


@pytest.mark.parametrize("operator", ["BETWEEN", "NOT BETWEEN"])
def test_nested_ranges_cost_no_more_than_their_length(operator: str) -> None:
    expression = "a"
    for _ in range(24):
        expression = f"-({expression} {operator} 1 AND 2)"
    nested = Filter(f"{expression} IS NULL")
    assert nested.size < len(expression)
    assert nested.matches(b"a\x011\x02", 0, 4)


def test_a_long_search_text_counts_towards_the_cost_of_a_filter() -> None:
    assert Filter(f"a CONTAINS '{'0' * 1_600}'").size > 100
    assert terms_of(Filter("a CONTAINS 'b'"), 30_000) > 10 * terms_of(Filter("a STARTSWITH 'b'"), 30_000)


def test_every_name_counts_towards_the_cost_of_a_filter_even_in_a_dropped_bound() -> None:
    names = " OR ".join(f"a{number} = 1" for number in range(500))
    assert Filter(f"-a BETWEEN 1 AND -({names})").size > 500
    few, many = (Filter(" OR ".join(f"a{number % count} = 1" for number in range(9))) for count in (8, 9))
    assert terms_of(many, 30_000) > 2 * terms_of(few, 30_000)
