"""The file that says which cluster, group and node a data directory belongs to. It is written once, when the directory
is initialized."""

from __future__ import annotations

import json
from typing import Any

from attrs import asdict, frozen

from dledger.errors import FormatError
from quorate.runtime.env import Files

FORMAT_VERSION = 1
FORMAT_FILE = "format.json"
META_FILE = "meta"
LOG_FOLDER = "log"
ROWS_FOLDER = "rows"
RETAINED_FOLDER = "retained"
CHECKPOINT_FILE = "checkpoint"


@frozen(kw_only=True)
class Format:
    """The cluster, group and node that a data directory belongs to, and its segment size. The segment size can never
    change, because the entries' log positions depend on it."""

    cluster: str
    cluster_uuid: str
    group: str
    group_uuid: str
    node_id: str
    segment_bytes: int
    version: int = FORMAT_VERSION


def read_format(files: Files, folder: str) -> Format | None:
    """Read the file that says which cluster, group and node a data directory belongs to.

    Returns None if the file does not exist. Raises FormatError if it is damaged or its version is too new.
    """
    path = f"{folder}/{FORMAT_FILE}"
    if not files.exists(path):
        return None
    try:
        content: Any = json.loads(files.read_bytes(path))
        version = content["version"]
        if isinstance(version, int) and version > FORMAT_VERSION:
            raise FormatError(
                f"data directory {folder} has format {version}, newer than this program knows ({FORMAT_VERSION});"
                " start it with the newer version"
            )
        return Format(
            cluster=str(content["cluster"]),
            cluster_uuid=str(content["cluster_uuid"]),
            group=str(content["group"]),
            group_uuid=str(content["group_uuid"]),
            node_id=str(content["node_id"]),
            segment_bytes=int(content["segment_bytes"]),
            version=int(version),
        )
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError(
            f"{path} is damaged ({error}); restore it, or move the node's directory away and start it with --join: it "
            "copies the log from its peers"
        ) from error


def write_format(files: Files, folder: str, wanted: Format) -> None:
    """Write the file that says which cluster, group and node a data directory belongs to.

    Call this last when initializing the directory, because the file marks the initialization as complete.
    """
    files.write_atomic(f"{folder}/{FORMAT_FILE}", (json.dumps(asdict(wanted), indent=2) + "\n").encode())


def check_format(folder: str, found: Format, wanted: Format) -> None:
    """Raise FormatError if the directory belongs to another cluster, group or node. A different segment size is
    allowed."""
    for what, there, here in (
        ("cluster", f"{found.cluster} ({found.cluster_uuid})", f"{wanted.cluster} ({wanted.cluster_uuid})"),
        ("group", f"{found.group} ({found.group_uuid})", f"{wanted.group} ({wanted.group_uuid})"),
        ("node", found.node_id, wanted.node_id),
    ):
        if there != here:
            raise FormatError(f"data directory {folder} belongs to {what} {there}, not to {here}")
