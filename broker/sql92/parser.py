"""Recursive-descent parser for RocketMQ's SQL92 grammar.

Precedence from lowest to highest: OR; AND; equality and IS; other comparisons; signs and NOT.
"""

from __future__ import annotations

from typing import Final

from broker.sql92 import terms
from broker.sql92.errors import InvalidExpression
from broker.sql92.terms import Kind, Term
from broker.sql92.tokens import DECIMAL, END, FLOAT, NAME, STRING, Scanner, Token

_CONSTANTS: Final = {"TRUE": (Kind.BOOLEAN, True), "FALSE": (Kind.BOOLEAN, False), "NULL": (Kind.NOTHING, None)}
_FIRST: Final = frozenset({NAME, STRING, DECIMAL, FLOAT, "+", "-", "NOT", "(", *_CONSTANTS})
"""The token kinds that can start a value or a condition."""


class Parser:
    """Parses one expression, stopping at the end of the text or at the first token that cannot continue it."""

    def __init__(self, text: str) -> None:
        self._scanner = Scanner(text)
        self._token = self._scanner.next()
        self._depth = 0
        self.names: dict[str, int] = {}
        """Maps each property name in the expression to its index in the list of values that evaluation receives."""
        self.searches = 0
        """The number of CONTAINS terms."""
        self.ignored_from: int | None = None
        """The 1-based position of any extra text after the complete expression, or None. RocketMQ ignores such text."""

    def parse(self) -> Term:
        """Parse the expression and return the root of its syntax tree. Raises InvalidExpression."""
        condition = terms.as_condition(self._any())
        if self._token.kind != END:
            self.ignored_from = self._token.at + 1
        return condition

    # ------------------------------------------------------------------------------------------------------ tokens

    def _take(self) -> Token:
        token = self._token
        self._token = self._scanner.next()
        return token

    def _accept(self, *kinds: str) -> Token | None:
        return self._take() if self._token.kind in kinds else None

    def _expect(self, kind: str, called: str) -> Token:
        if self._token.kind != kind:
            raise self._unexpected(called)
        return self._take()

    def _unexpected(self, wanted: str) -> InvalidExpression:
        return InvalidExpression(f"{wanted} should be here, not {self._token}", self._token.at + 1)

    def _text(self) -> bytes:
        return unquoted(self._expect(STRING, "a text in single quotes").text)

    # ------------------------------------------------------------------------------------------------------- rules

    def _any(self) -> Term:
        alternatives = []
        while True:
            parts = [self._equality()]
            while self._accept("AND"):
                parts.append(self._equality())
            alternatives.append(terms.all_of(parts))
            if not self._accept("OR"):
                return terms.any_of(alternatives)

    def _equality(self) -> Term:
        left = self._comparison()
        while token := self._accept("=", "<>", "IS"):
            if token.kind == "IS":
                is_not = self._accept("NOT")
                self._expect("NULL", "NULL" if is_not else "NULL or NOT NULL")
                left = terms.is_null(left)
            else:
                is_not = token if token.kind == "<>" else None
                left = terms.equal(left, self._comparison())
            if is_not:
                left = terms.negation(left, left.at)
        return left

    def _comparison(self) -> Term:
        left = self._unary()
        while True:
            if token := self._accept(*terms.ORDERS):
                left = terms.in_order(left, token.kind, self._unary())
                continue
            is_not = self._accept("NOT")
            if token := self._accept(*terms.SEARCHES):
                self.searches += token.kind == "CONTAINS"
                left = terms.has_text(left, token.kind, self._text(), wanted=not is_not)
            elif self._accept("BETWEEN"):
                low = self._unary()
                self._expect("AND", "AND")
                left = (terms.outside if is_not else terms.between)(left, low, self._unary())
            elif self._accept("IN"):
                left = terms.is_one_of(left, self._texts(), wanted=not is_not)
            elif is_not:
                raise self._unexpected("BETWEEN, IN, CONTAINS, STARTSWITH or ENDSWITH")
            else:
                return left

    def _texts(self) -> frozenset[bytes]:
        self._expect("(", "(")
        texts = [self._text()]
        while self._accept(","):
            texts.append(self._text())
        self._expect(")", ", or )")
        return frozenset(texts)

    def _unary(self) -> Term:
        if self._token.kind not in _FIRST:
            raise self._unexpected("a property or a value")
        kind, text, at = self._take()
        if kind == NAME:
            return terms.property_at(self.names.setdefault(text, len(self.names)), at)
        if kind == STRING:
            return terms.constant(Kind.TEXT, unquoted(text), at)
        if kind == DECIMAL:
            return terms.integer(text, at)
        if kind == FLOAT:
            return terms.real(text, at)
        if kind in _CONSTANTS:
            return terms.constant(*_CONSTANTS[kind], at)
        self._depth += 1
        if self._depth > terms.DEPTH_MAX:
            raise terms.too_deep(at)
        if kind == "(":
            inner = self._any()
            self._expect(")", ")")
        else:
            inner = self._unary()
            if kind == "-":
                inner = terms.negative(inner, at)
            elif kind == "NOT":
                inner = terms.negation(inner, at)
        self._depth -= 1
        return inner


def unquoted(literal: str) -> bytes:
    return literal[1:-1].replace("''", "'").encode("utf-8", "surrogatepass")
