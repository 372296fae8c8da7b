"""Runs the subcommands on the virtual clock and the in-memory network."""

from __future__ import annotations

import pkgutil
from importlib import import_module

import pytest

import quorate.cli
from tests.support.env import seeded_env
from tests.support.virtual import VirtualMachine

MODULES = [import_module(each.name) for each in pkgutil.iter_modules(quorate.cli.__path__, "quorate.cli.")]


@pytest.fixture(autouse=True)
def _virtual_commands(virtual_machine: VirtualMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in MODULES:
        if hasattr(module, "real_env"):
            monkeypatch.setattr(module, "real_env", lambda **_: virtual_machine.adopt(seeded_env(virtual_machine.seed)))
