"""Raises the client's default timeouts to `HANG_S`, so that a test on real time does not depend on the load."""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from typing import Any

import pytest

from tests.support.env import HANG_S

LIMITS = (
    "quorate._session.shutdown.LEAVE_S",
    "quorate.consumer.GIVE_BACK_S",
    "quorate._admin.topics.REGISTERED_WITHIN_S",
    "quorate._produce.transactions.END_S",
)
PRIVATE_PACKAGES = ("_admin", "_consume", "_produce", "_session")


def _functions() -> Iterator[Any]:
    packages = map(import_module, ("quorate", *(f"quorate.{name}" for name in PRIVATE_PACKAGES)))
    for found in (
        each for package in packages for each in pkgutil.iter_modules(package.__path__, f"{package.__name__}.")
    ):
        if not found.ispkg and found.name != "quorate.__main__":
            for value in vars(import_module(found.name)).values():
                if getattr(value, "__module__", None) == found.name:
                    members = vars(value).values() if inspect.isclass(value) else [value]
                    yield from (inspect.unwrap(member) for member in members if inspect.isfunction(member))


@cache
def _defaults_with_timeout() -> list[dict[str, Any]]:
    every = (getattr(function, "__kwdefaults__", None) or {} for function in _functions())
    return [defaults for defaults in every if defaults.get("timeout")]


def raise_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeouts of the clients in this process. A timeout that a test passes explicitly still applies."""
    for defaults in _defaults_with_timeout():
        monkeypatch.setitem(defaults, "timeout", HANG_S)
    for name in LIMITS:
        monkeypatch.setattr(name, HANG_S)
