"""Opens the recorded data directories of format 1, and the recorded peer connections."""

from __future__ import annotations

import json
import lzma
from pathlib import Path
from typing import Any

import cbor2

from dledger.config import GroupConfig
from dledger.group import RaftGroup
from quorate.runtime.env import Env
from quorate.runtime.logs import get_logger
from tests.support.dledger.toy import ToyMachine
from tests.support.formats import unpack
from tests.support.trees import TESTS

V1 = TESTS / "formats" / "v1"
FOLDERS = ["folder-stopped", "folder-killed"]


def unpacked(name: str, into: Path) -> tuple[Path, dict[str, Any]]:
    unpack(V1 / f"{name}.tar.gz", into)
    return into, json.loads((V1 / f"{name}.json").read_text())


async def served(env: Env, folder: Path, recorded: dict[str, Any], machine: ToyMachine, **settings: Any) -> RaftGroup:
    """The group of such a folder, ready to run."""
    config = GroupConfig(
        cluster="released",
        cluster_uuid="c" * 32,
        group="g0",
        node_id=recorded["node_id"],
        peers={f"n{number}": ("127.0.0.1", 1) for number in range(3)},
        data_dir=str(folder),
        segment_bytes=65_536,
        **settings,
    )
    return RaftGroup(env, config, machine, get_logger("toy"), listener=await env.net.listen("127.0.0.1", 0))


def trace(version: int) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """The secret, and for each connection what the dialling and the accepting side said."""
    path = V1.parent / f"v{version}" / "trace.cbor"
    content = cbor2.loads(
        path.read_bytes() if version == 1 else lzma.decompress(path.with_suffix(".cbor.xz").read_bytes())
    )
    return content["secret"], [
        (b"".join(data for side, data in parts if side == 0), b"".join(data for side, data in parts if side == 1))
        for parts in content["connections"]
    ]
