"""Loads each node's secrets, admin file and TLS files as the node does, to find what would stop its next start."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from quorate.access.admin_file import parse_admin_file, read_admin_file
from quorate.cluster.config import ClusterConfig, ConfigError, path_for
from quorate.cluster.doctor import Finding
from quorate.cluster.layout import Layout, UpRefused, refuse_opening_node
from quorate.cluster.security import access_config, node_tls, read_secret_file
from quorate.runtime.env import Files
from quorate.runtime.owners import can_read, locked_out_owner
from quorate.runtime.tls_files import TlsFileError, load_node_contexts


def check_startup_files(files: Files, config: ClusterConfig, layout: Layout) -> Iterator[Finding]:
    """Yield a finding for each file on this host that its node could not load.

    A missing file counts only if the node's data directory is here. Files that the caller may not read are skipped.
    """
    problems: dict[tuple[str, str], list[str]] = {}
    for node in config.nodes():
        for problem in _problems(files, config, node.name, layout.node(node.name)):
            problems.setdefault(problem, []).append(node.name)
    for (text, next_step), names in problems.items():
        yield Finding(" ".join(names), "warning" if next_step else "bad", text, next_step)


def _problems(files: Files, config: ClusterConfig, node: str, folder: str) -> Iterator[tuple[str, str]]:
    is_local = files.exists(folder)
    for paths, load in _loaders(files, config, node, folder):
        if not all(can_read(path, if_missing=is_local) for path in paths):
            continue
        try:
            load()
        except (ConfigError, UpRefused, TlsFileError, ValueError) as error:
            yield f"would not start: {error}", ""
            continue
        for path in paths:
            if (owner := locked_out_owner(folder, path)) is not None:
                text = f"would not start as the user {owner}, who owns its data directory but cannot read {path}"
                yield text, f"run `chown {owner} {path}`, and check the modes of its directories"


def _loaders(
    files: Files, config: ClusterConfig, node: str, folder: str
) -> Iterator[tuple[tuple[str, ...], Callable[[], object]]]:
    """Yield (paths, the function with which a starting node loads them)."""
    yield (), partial(refuse_opening_node, files, folder, config)
    for key in ("secret_file", "alternate_secret_file"):
        if (pattern := getattr(config.cluster, key)) is not None:
            path = path_for(pattern, node)
            yield (path,), partial(read_secret_file, files, path, f"{config.source}: {key}")
    if config.access_mode != "off" and (admin := access_config(config, node).admin_file) is not None:
        yield (admin,), lambda: parse_admin_file(read_admin_file(files, admin), admin)
    if (tls := node_tls(config, node)) is not None:
        yield (tls.ca, tls.cert, tls.key), partial(load_node_contexts, tls)
