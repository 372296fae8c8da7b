"""docs/reference/limits.md shows exactly the limits of quorate/_limits.py."""

from __future__ import annotations

import ast
from itertools import pairwise

from quorate import _limits
from tests.support.trees import ROOT


def shown(name: str, value: int) -> str:
    if not name.endswith("_BYTES"):
        return f"{value:,}"
    unit, size = next(pair for pair in (("MiB", 1 << 20), ("KiB", 1 << 10), ("bytes", 1)) if value % pair[1] == 0)
    return f"{value // size:,} {unit}"


def rows_in_code() -> list[str]:
    """Return a table row for each limit, with its docstring."""
    rows = []
    for statement, following in pairwise(ast.parse((ROOT / "quorate" / "_limits.py").read_text()).body):
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            name = statement.target.id
            assert isinstance(following, ast.Expr), f"{name} needs a docstring"
            text = " ".join(ast.literal_eval(following.value).split())
            rows.append(f"| `{name}` | {shown(name, getattr(_limits, name))} | {text} |")
    return rows


def test_the_page_has_the_same_limits_as_the_code() -> None:
    page = (ROOT / "docs" / "reference" / "limits.md").read_text()
    rows = rows_in_code()
    assert [line for line in page.splitlines() if line.startswith("| `")] == rows
    assert len(rows) == sum(name.isupper() for name in vars(_limits))
