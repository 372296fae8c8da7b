"""The SQL92 tokenizer.

It reads a token only when the parser asks for it. RocketMQ ignores any text after a complete expression, so invalid
characters there must not cause an error.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from broker.sql92.errors import InvalidExpression

KEYWORDS: Final = frozenset(
    {"NOT", "AND", "OR", "BETWEEN", "IN", "TRUE", "FALSE", "NULL", "IS", "CONTAINS", "STARTSWITH", "ENDSWITH"}
)

DECIMAL: Final = "decimal"
FLOAT: Final = "float"
STRING: Final = "string"
NAME: Final = "name"
END: Final = "end"

_BLANKS = re.compile(r"[ \t\n\r\f]*")
_LINE_END = re.compile(r"[\n\r]")
_TOKEN = re.compile(
    r"""(?P<float>[0-9]+\.[0-9]*(?:[eE][+-]?[0-9]+)? | \.[0-9]+(?:[eE][+-]?[0-9]+)? | [0-9]+[eE][+-]?[0-9]+)
      | (?P<decimal>0|[1-9][0-9]*[lL]?)
      | (?P<string>'[^']*(?:''[^']*)*')
      | (?P<name>[A-Za-z_$][A-Za-z0-9_$]*)
      | (?P<sign><>|>=|<=|[=<>(),+-])""",
    re.VERBOSE,
)


class Token(NamedTuple):
    """A token that starts at index `at` of the expression.

    For a keyword or an operator, `kind` is its text in upper case. Otherwise it is NAME (a property name), STRING,
    DECIMAL, FLOAT or END.
    """

    kind: str
    text: str
    at: int

    def __str__(self) -> str:
        return "the end" if self.kind == END else self.text if self.kind == STRING else f"'{self.text}'"


class Scanner:
    """Splits an expression into tokens, in linear time overall."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._last_line_end = max(text.rfind("\n"), text.rfind("\r"))

    def next(self) -> Token:
        """Return the next token, or END at the end of the text. Raises InvalidExpression on an invalid token."""
        text = self._text
        at = self._at = self._skip_blanks(self._at)
        if at == len(text):
            return Token(END, "", at)
        found = _TOKEN.match(text, at)
        if found is None:
            what = "a string without its closing quote" if text[at] == "'" else f"{text[at]!r} means nothing here"
            raise InvalidExpression(what, at + 1)
        self._at = found.end()
        word = found.group()
        kind = found.lastgroup or ""
        if kind == "sign":
            kind = word
        elif kind == NAME and word.upper() in KEYWORDS:
            kind = word.upper()
        return Token(kind, word, at)

    def _skip_blanks(self, at: int) -> int:
        """Skip whitespace and comments from `at` on, and return the next position.

        `--` starts a comment only if there is a line break somewhere after it.
        """
        text = self._text
        while True:
            found = _BLANKS.match(text, at)
            at = found.end() if found is not None else at
            if text.startswith("--", at) and at < self._last_line_end:
                line_end = _LINE_END.search(text, at)
                at = line_end.end() if line_end is not None else len(text)
            elif text.startswith("/*", at):
                closing = text.find("*/", at + 2)
                if closing < 0:
                    raise InvalidExpression("a comment without its closing */", at + 1)
                at = closing + 2
            else:
                return at
