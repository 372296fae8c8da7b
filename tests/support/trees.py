"""The paths of the repository, and every module of the product as a syntax tree."""

from __future__ import annotations

import ast
import gc
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

from attrs import frozen

ROOT = Path(__file__).resolve().parents[2]
TESTS = ROOT / "tests"
PACKAGES = ("dledger", "broker", "namesrv", "chaos", "quorate")
"""The installed packages."""
LAYERS = (
    *PACKAGES,
    "quorate._limits",
    "quorate._native",
    "quorate.runtime",
    "quorate.remoting",
    "quorate.access",
    "quorate.grpc",
    "quorate.cluster",
    "quorate.console",
    "quorate.cli",
    "quorate.__main__",
    "quorate.testing_chaos",
)
"""The layers that the import rules refer to. `quorate` is the client library: whatever is in no other layer."""

# A layer may always import itself. The longest matching entry rules.
ARROWS: dict[str, frozenset[str]] = {
    "quorate.runtime": frozenset({"quorate._native"}),
    "quorate.remoting": frozenset({"quorate.runtime"}),
    "quorate.access": frozenset({"quorate.remoting", "quorate.runtime"}),
    "quorate.grpc": frozenset({"quorate._native", "quorate.access", "quorate.remoting", "quorate.runtime"}),
    "dledger": frozenset({"quorate._native", "quorate.runtime"}),
    "dledger.core": frozenset({"quorate._native"}),
    "namesrv": frozenset({"quorate.access", "quorate.grpc", "quorate.remoting", "quorate.runtime"}),
    "broker": frozenset(
        {"dledger", "quorate._native", "quorate.access", "quorate.grpc", "quorate.remoting", "quorate.runtime"}
    ),
    "quorate._limits": frozenset(),
    "quorate._native": frozenset(),
    "quorate": frozenset({"quorate.access", "quorate.remoting", "quorate.runtime"}),
    "quorate.testing_chaos": frozenset({"quorate.cluster", "quorate.runtime", "chaos"}),
    "quorate.cluster": frozenset({"quorate", "quorate.access", "quorate.runtime"}),
    "quorate.console": frozenset(
        {"quorate", "quorate.access", "quorate.cluster", "quorate.remoting", "quorate.runtime", "chaos"}
    ),
    "chaos.pytest_plugin": frozenset({"quorate.testing_chaos"}),
    "chaos": frozenset({"quorate", "quorate.cluster", "quorate.grpc", "quorate.remoting", "quorate.runtime"}),
    "chaos.sim": frozenset({"quorate", "quorate.cluster", "quorate.runtime", "dledger", "broker", "namesrv"}),
    "chaos.sim.full.tenant": frozenset({"quorate", "quorate.access", "quorate.remoting", "quorate.runtime", "broker"}),
    "chaos.selftest": frozenset({"quorate", "quorate.remoting", "quorate.runtime", "dledger", "broker"}),
    "quorate.cli": frozenset(LAYERS),
    "quorate.__main__": frozenset({"quorate.cli", "quorate.runtime"}),
}

BROKER_LAYERS: tuple[tuple[str, ...], ...] = (
    (
        "config",
        "errors",
        "service",
        "shares",
        "stats",
        "delay_levels",
        "peer_messages",
        "peer_versions",
        "token_buckets",
    ),
    ("turns",),
    ("steps",),
    ("settings", "counters", "loop"),
    ("jobs", "storage"),
    ("state", "sql92", "grpc_loader"),
    ("access", "cluster", "importing"),
    ("retention",),
    ("consume",),
    ("produce",),
    ("pop", "timers", "transactions"),
    ("context",),
    ("monitoring",),
    ("remoting", "grpc"),
    ("node",),
)
"""The directories and modules of `broker`, lowest first. Each may import only itself and those of earlier rows."""


@frozen
class Module:
    """One source file of the product."""

    name: str
    path: str
    tree: ast.Module
    text: str
    nodes: tuple[ast.AST, ...]
    """Every node of `tree`. Walking the tree again for each rule would take seconds."""


def parse(text: str, name: str, path: str = "") -> Module:
    """A module from its text."""
    tree = ast.parse(text)
    return Module(name, path or name.replace(".", "/") + ".py", tree, text, tuple(ast.walk(tree)))


@lru_cache(maxsize=1)
def product_modules() -> tuple[Module, ...]:
    """All modules of all packages, in order of their path."""
    modules = []
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            modules.append(parse(path.read_text(encoding="utf-8"), _name_of(path), str(path.relative_to(ROOT))))
            gc.freeze()  # collections would scan a million nodes
    return tuple(modules)


def _name_of(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def imports(module: Module) -> Iterator[tuple[int, str]]:
    """(line, dotted name) of all that a module imports, at its top or inside a function.

    `from a import b` gives `a.b`, which may be a module or a name in one; a prefix test fits both.
    """
    for node in module.nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                package = module.name.split(".")
                if not module.path.endswith("__init__.py"):
                    package = package[:-1]
                package = package[: len(package) - node.level + 1]
                base = ".".join([*package, base] if base else package)
            for alias in node.names:
                yield node.lineno, f"{base}.{alias.name}"


def layer_of(name: str) -> str | None:
    """The layer that a dotted name belongs to. None if it is not ours."""
    return max((layer for layer in LAYERS if within(name, layer)), key=len, default=None)


def within(name: str, package: str) -> bool:
    """Whether a dotted name is a package or lies in it."""
    return name == package or name.startswith(package + ".")
