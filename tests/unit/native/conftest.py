"""The default suite runs the first seeds of each differential test. `.ci/sanitized` runs all of them."""

import pytest

DEFAULT_SEEDS = 2


def pytest_itemcollected(item: pytest.Function) -> None:
    if hasattr(item, "callspec") and item.callspec.params.get("seed", 0) >= DEFAULT_SEEDS:
        item.add_marker(pytest.mark.slow)
