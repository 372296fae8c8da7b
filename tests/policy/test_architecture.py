"""Who may import whom. tests/support/trees.py has the rules, from which the architecture page gets its tables."""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from graphlib import CycleError, TopologicalSorter

import pytest

from tests.support.trees import (
    ARROWS,
    BROKER_LAYERS,
    LAYERS,
    PACKAGES,
    ROOT,
    Module,
    imports,
    layer_of,
    parse,
    product_modules,
    within,
)

BROKER_RANKS = {name: rank for rank, names in enumerate(BROKER_LAYERS) for name in names}

# remoting is codecs with a trio part on top; everything else in it is a codec.
REMOTING_TRIO_PART = frozenset(
    f"quorate.remoting.{name}"
    for name in ("connection", "outbox", "pool", "postponed", "requests", "server", "shared_reader", "time_slices")
)


def is_codec(name: str) -> bool:
    return within(name, "quorate.remoting") and not any(within(name, part) for part in REMOTING_TRIO_PART)


def faults_of(module: Module) -> list[str]:
    """Each import of one module that goes against an arrow."""
    rule = max((key for key in ARROWS if within(module.name, key)), key=len)
    faults = []
    for line, name in imports(module):
        package, layer = name.split(".")[0], layer_of(name)
        place = f"{module.path}:{line}: {module.name} imports {name}"
        if layer == "quorate._limits":
            continue  # a table of constants, which every layer may read
        if is_codec(module.name) or within(module.name, "dledger.core"):
            own = "quorate.remoting" if is_codec(module.name) else "dledger.core"
            if package == "trio":
                faults.append(f"{place}; {own} does no I/O")
            elif layer and layer != "quorate._native" and not within(name, own):
                faults.append(f"{place}; {own} imports nothing of ours but native")
            elif any(within(name, part) for part in REMOTING_TRIO_PART):
                faults.append(f"{place}; a codec must not need the trio part")
        elif layer and layer not in ARROWS[rule] and layer != layer_of(module.name):
            faults.append(f"{place}; {rule} may import {sorted(ARROWS[rule]) or 'nothing of ours'}")
        elif package in ("tests", "benchmarks"):
            faults.append(f"{place}; the product does not need its tests")
        if module.name.startswith("broker.") and name.startswith("broker."):
            own, other = module.name.split(".")[1], name.split(".")[1]
            if own != other and BROKER_RANKS[other] >= BROKER_RANKS[own]:
                faults.append(f"{place}; broker.{other} is not below broker.{own}")
        if name.startswith("pysyncobj") and module.name != "namesrv.registry_pysyncobj":
            faults.append(f"{place}; namesrv.registry_pysyncobj is its only importer")
    return faults


def test_every_package_has_its_rule() -> None:
    assert {layer_of(key) for key in ARROWS} == set(LAYERS)
    assert {layer_of(module.name) for module in product_modules()} == set(LAYERS)


def test_every_part_of_the_broker_has_a_layer() -> None:
    parts = {module.name.split(".")[1] for module in product_modules() if module.name.startswith("broker.")}
    assert parts == set(BROKER_RANKS)


def test_imports_follow_the_arrows() -> None:
    faults = [fault for module in product_modules() for fault in faults_of(module)]
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("dledger.driver.driver", "import broker.state.topics"),
        ("dledger.driver.driver", "def f():\n    from quorate.remoting.codes import RequestCode"),
        ("dledger.core.raft", "import trio"),
        ("dledger.core.raft", "from quorate.runtime.env import Env"),
        ("dledger.core.raft", "from dledger.store import segments"),
        ("dledger.core.raft", "from ..store import segments"),
        ("quorate.remoting.frames", "import trio"),
        ("quorate.remoting.frames", "from quorate.runtime.env import Env"),
        ("quorate.remoting.frames", "from quorate.remoting.connection import Connection"),
        ("quorate.remoting.server", "from broker import router"),
        ("quorate.remoting.server", "from quorate.grpc.server import GrpcServer"),
        ("namesrv.server", "from broker import router"),
        ("namesrv.server", "from namesrv import x\nimport pysyncobj"),
        ("quorate.runtime.net", "import quorate.remoting.frames"),
        ("quorate.runtime.net", "from quorate import client"),
        ("quorate.producer", "from quorate.cluster import config"),
        ("quorate.producer", "from dledger import group"),
        ("chaos.commands", "from broker import state"),
        ("quorate.cluster.status", "import broker"),
        ("broker.node", "import quorate.cluster.config"),
        ("broker.state.machine", "if TYPE_CHECKING:\n    from broker.pop.service import PopService"),
        ("broker.pop.revive", "from broker.context import BrokerContext"),
        ("broker.grpc.send", "from broker.remoting.send import request_of"),
        ("broker.node", "from tests.support.trees import imports"),
    ],
)
def test_a_wrong_import_is_found(name: str, text: str) -> None:
    assert len(faults_of(parse(text, name))) == 1


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("dledger.core.raft", "from dledger.core.types import Entry\nfrom . import types\nfrom native import crc32"),
        (
            "quorate.remoting.server",
            "from quorate.remoting.frames import FrameReader\nimport trio\nfrom quorate.runtime.env import Env",
        ),
        ("chaos.sim.full.world", "from broker.node import BrokerNode\nfrom dledger import group\nimport namesrv"),
        ("quorate.cli.serve", "from broker.node import BrokerNode"),
        ("namesrv.registry_pysyncobj", "from pysyncobj import SyncObj"),
    ],
)
def test_a_right_import_is_not(name: str, text: str) -> None:
    assert not faults_of(parse(text, name))


def test_third_party_imports_are_declared() -> None:
    """Everything imported is in the project file, so that a plain installation has it."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project = settings["project"]
    wanted = [
        *settings["build-system"]["requires"],
        *project["dependencies"],
        *(name for group in project["optional-dependencies"].values() for name in group),
    ]
    declared = {re.split(r"[<>=~!;\[ ]", text)[0].lower().replace("-", "_") for text in wanted} | {
        "attr",
        "google",
        "opentelemetry",
        "yaml",
    }
    known = declared | set(PACKAGES) | sys.stdlib_module_names
    faults = [
        f"{module.path}:{line}: {name}"
        for module in product_modules()
        for line, name in imports(module)
        if name.split(".")[0] not in known
    ]
    assert not faults, "\n".join(faults)


def test_no_layer_hides_a_cycle() -> None:
    """Following the arrows never leads back."""
    reach: dict[str, set[str]] = {layer: set() for layer in LAYERS}
    for module in product_modules():
        own = layer_of(module.name)
        for _, name in imports(module):
            layer = layer_of(name)
            if own and layer and layer != own and module.name != "chaos.pytest_plugin":  # only a released alias
                reach[own].add(layer)
    done: set[str] = set()
    while len(done) < len(reach):
        free = {layer for layer, needed in reach.items() if layer not in done and needed <= done}
        assert free, {layer: needed - done for layer, needed in reach.items() if layer not in done}
        done |= free


def test_no_module_needs_itself_through_others() -> None:
    """Imports inside functions and for type checking count: they tell who has to know whom."""
    modules = {module.name: module for module in product_modules()}

    def module_of(name: str) -> str:
        while name and name not in modules:
            name = name.rpartition(".")[0]
        return name

    graph = {name: {module_of(found) for _, found in imports(module)} - {name, ""} for name, module in modules.items()}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(" <- ".join(error.args[1]))


def test_trees_finds_imports_inside_functions() -> None:
    module = parse("def f():\n    import a.b\n    from c import d", "x")
    assert sorted(imports(module)) == [(2, "a.b"), (3, "c.d")]
    assert isinstance(module.tree, ast.Module)
