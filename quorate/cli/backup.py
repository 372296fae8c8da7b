"""`quorate backup`, `quorate backup verify` and `quorate restore`: copy a cluster's data, and create a new cluster."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import click

from quorate.cli.exits import CHECK_FAILED, CLUSTER_ANSWERED_ERROR, USAGE, Failure, print_json
from quorate.cli.output import number, printable, table
from quorate.cli.raft import answering, reached
from quorate.cli.target import (
    Target,
    config_of,
    folder_argument,
    json_option,
    layout_of,
    load_config,
    local_command,
    remote_command,
)
from quorate.cli.times import local_time
from quorate.cluster.config import ConfigError
from quorate.cluster.layout import UpRefused
from quorate.cluster.security import read_secrets
from quorate.runtime.real import real_env
from quorate.runtime.system.bucket import SCHEME, BucketError, BucketUnusable
from quorate.runtime.system.processes import absolute_path

if TYPE_CHECKING:
    from dledger.tools.backup import BackupSource
    from namesrv.registry import ControlState
    from quorate.cli.backup_bucket import BucketWriter
    from quorate.cli.backup_files import Contents, DirectoryWriter
    from quorate.runtime.cluster_secrets import ClusterSecrets
    from quorate.runtime.env import Env, Files

CHUNK_BYTES = MIB = 1 << 20  # released names


class _BackupCommand(click.Command):
    """`quorate backup DIR`, which also has the subcommand `verify`. A click group could not take DIR as an argument."""

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        if args[:1] == ["verify"]:
            return verify.make_context(f"{info_name} verify", args[1:], parent, **extra)
        return super().make_context(info_name, args, parent, **extra)


@click.command(
    cls=_BackupCommand,
    epilog="""\b
Examples:
  quorate backup /var/backups/orders-1          all Raft groups, users and settings
  quorate backup verify /var/backups/orders-1
  quorate backup s3://backups/orders --keep 7
  quorate backup /var/backups/b --group broker-b --node n2
""",
)
@folder_argument
@click.option("--group", "group_name", metavar="GROUP", help="Back up only this Raft group, without the control plane.")
@click.option("--node", metavar="NODE", help="Read from this node [default: a follower].")
@click.option(
    "--keep", type=click.IntRange(1), metavar="N", help="In a bucket, then delete all but the newest N backups."
)
@click.option("--strict", "is_strict", is_flag=True, help="Fail if the backup may lack users, settings or retries.")
@remote_command
async def backup(
    folder: str,
    group_name: str | None,
    node: str | None,
    keep: int | None,
    is_strict: bool,
    target: Target,
    as_json: bool,
) -> None:
    """Back up a running cluster to the empty directory DIR, or check a backup with `quorate backup verify DIR`.

    The backup contains each Raft group's committed log and tables, and the control plane: the name servers' settings,
    and the users with their rules and secret keys. Use `quorate restore` to create a new cluster from it.

    DIR can be s3://bucket/prefix, which holds many backups. Only the files that it lacks are uploaded.
    """
    folder = _location(folder)
    if keep is not None and not folder.startswith(SCHEME):
        raise click.UsageError("--keep needs a URL such as s3://bucket/prefix, because a directory holds one backup")
    from quorate._admin.control_plane import ControlCopy, ControlPlaneReader
    from quorate.cli.backup_copy import ClusterCopy, choose_sources, require_all_groups

    env = real_env()
    started = env.clock.monotonic()
    with _explained_errors(folder), _warnings() as warnings, _writer(env, folder, warnings) as writer:
        async with reached(target) as cluster:
            if group_name is None:
                require_all_groups(cluster.groups)
            if node is not None:
                name = cluster.group(group_name).name
                sources = [cluster.node(f"{name}/{node}")[1]]
            else:
                groups = answering(cluster.groups) if group_name is None else [cluster.group(group_name)]
                sources = await choose_sources(env, groups, cluster.refresh, writer.last_source)
            names, control = [source.group for source in sources], ControlCopy(None, ())
            with _explained_errors(folder):  # the client would wrap these errors in an exception group
                if group_name is None:
                    secrets = _cluster_secrets(env.files, target)
                    control = await ControlPlaneReader(cluster.client.admin, env).read(secrets)
                else:
                    writer.require_parts(names)
                copy = ClusterCopy(env, cluster.client, is_shown=not as_json)
                gaps = [*control.warnings, *await copy.prepare(sources, cluster.refresh)]
                if is_strict and gaps:
                    raise Failure(f"{printable(gaps[0])}; nothing was written", CHECK_FAILED)
                parts = await copy.write(writer, writer.folder)
        writer.finish(names, control.snapshot, gaps)
        warnings += gaps
        counts = writer.clean_up(keep)
    _print_backup(writer.folder, parts, control.snapshot, warnings, counts, env.clock.monotonic() - started, as_json)


@contextmanager
def _warnings() -> Iterator[list[str]]:
    """Yield a list for warnings, and print them if the block fails, because no result will then show them."""
    warnings: list[str] = []
    try:
        yield warnings
    except BaseException:
        _warn(warnings)
        raise


def _writer(env: Env, folder: str, warnings: list[str]) -> AbstractContextManager[BucketWriter | DirectoryWriter]:
    from quorate.cli.backup_bucket import writing
    from quorate.cli.backup_files import DirectoryWriter

    if folder.startswith(SCHEME):
        return writing(folder, os.environ, env.clock.wall_ms(), env.rng("backup").getrandbits(16), warnings)
    try:
        if env.files.listdir(folder):
            raise Failure(f"{folder} is not empty; choose a new directory for the backup", USAGE)
    except OSError as error:  # not a directory, or not readable
        raise Failure(f"{folder}: {error.strerror}; choose a new directory for the backup", USAGE) from None
    return nullcontext(DirectoryWriter(env.files, folder))


def _location(text: str) -> str:
    """Return the URL of a bucket as it is, and a directory as an absolute path."""
    if text.startswith(SCHEME):
        return text
    if re.match(r"\w+://|[sS]3:", text):
        raise Failure(f"{printable(text)} is neither a directory nor a URL such as s3://bucket/prefix", USAGE)
    return absolute_path(text)


def _cluster_secrets(files: Files, target: Target) -> ClusterSecrets | str:
    """Return the cluster secret from the configuration, or the reason why it is not available."""
    config = config_of(files, *target)
    if config is None:
        return "select the cluster with --config or --data instead of --namesrv"
    problem = f"{config.source} has none"
    for node in config.nodes():  # the path may differ by node, and this host may have only one of the files
        try:
            secrets = read_secrets(files, os.environ, config, node.name)
        except ConfigError as error:
            problem = str(error)
        else:
            if secrets.accepted:
                return secrets
    return problem


def _print_backup(
    folder: str,
    parts: list[dict[str, Any]],
    snapshot: bytes | None,
    warnings: Sequence[str],
    counts: dict[str, int],
    seconds: float,
    as_json: bool,
) -> None:
    from namesrv.registry import ControlState

    control = _control_summary(None if snapshot is None else ControlState.restore(snapshot))
    if as_json:
        print_json(
            {
                "folder": folder,
                **_if_only_one(parts, "group", "node", "last_index"),
                "bytes": sum(part["bytes"] for part in parts),
                "elapsed_ms": round(seconds * 1000),
                "groups": parts,
                "control_plane": control,
                "warnings": list(warnings),
                **counts,
            }
        )
        return
    for part in parts:
        click.echo(
            f"{part['group']}: entries up to {number(part['last_index'])}, {number(part['bytes'])} bytes from "
            f"{part['node']} in {part['elapsed_ms'] / 1000:.1f} s"
        )
    if control is not None:
        click.echo(_control_text(control))
    if counts:
        summary = ", ".join(f"{name.replace('_', ' ')}: {number(count)}" for name, count in counts.items())
        click.echo(f"stored as {folder}; {summary}")
    _warn(warnings)


def _if_only_one(parts: Sequence[dict[str, Any]], *names: str) -> dict[str, Any]:
    """Return the named JSON fields of the only Raft group in `parts`. They are null if there are several, or none."""
    return {name: parts[0][name] if len(parts) == 1 else None for name in names}


def _control_summary(state: ControlState | None) -> dict[str, int] | None:
    if state is None:
        return None
    return {"users": len(state.access_table().users), "settings": len(state.wiped) + sum(map(len, state.kv.values()))}


def _control_text(summary: dict[str, int] | None) -> str:
    if summary is None:
        return "control plane: not included"
    counts = (f"{number(count)} {name.removesuffix('s') if count == 1 else name}" for name, count in summary.items())
    return f"control plane: {', '.join(counts)}"


def _warn(warnings: Sequence[str]) -> None:
    for warning in warnings:
        click.echo(f"warning: {printable(warning)}", err=True)


@contextmanager
def _explained_errors(folder: str) -> Iterator[None]:
    """Convert the errors of a backup's or a data directory's files into a Failure.

    `folder` is named in the message if an OSError has no path of its own.
    """
    from dledger.errors import LedgerError

    try:
        yield
    except (ConfigError, UpRefused, BucketUnusable) as error:
        raise Failure(printable(str(error)), USAGE) from None
    except BucketError as error:
        raise Failure(printable(str(error)), CLUSTER_ANSWERED_ERROR) from None
    except LedgerError as error:
        raise Failure(printable(str(error)), CHECK_FAILED) from None
    except OSError as error:
        raise Failure(f"{error.filename or folder}: {error.strerror}", CLUSTER_ANSWERED_ERROR) from None


def _opened(folder: str, checks_logs: bool) -> tuple[str, BackupSource, Contents]:
    """Verify a backup, and return its location, the reader of its files, and its parts.

    Without `checks_logs`, the logs in a bucket are not downloaded. They are still checked whenever they are read.
    """
    from dledger.tools.backup import verify_backup
    from quorate.cli import backup_files
    from quorate.cli.backup_bucket import StoredBackup

    with _explained_errors(folder):
        if not folder.startswith(SCHEME):
            files = real_env().files
            return folder, files, backup_files.verify(files, folder)
        stored = StoredBackup(folder, os.environ)
        contents = stored.contents()
        for path, _kept in contents.groups.values() if checks_logs else ():
            verify_backup(stored, path)
        return stored.folder, stored, contents


@click.command(epilog="\b\nExamples:\n  quorate backup verify /var/backups/orders-1 --json")
@folder_argument
@json_option
def verify(folder: str, as_json: bool) -> None:
    """Check that the backup in DIR is complete and unaltered. No running cluster is needed, and nothing is changed.

    Exit code 5 means that a file is missing, truncated or altered, or that the backup was never finished.
    For s3://bucket/prefix, the newest backup is checked.
    """
    folder, _stored, contents = _opened(_location(folder), checks_logs=True)
    parts = [
        {"group": name, "node": kept.node_id, "last_index": kept.last_index, "made_ms": kept.made_ms}
        for name, (_path, kept) in contents.groups.items()
    ]
    control = _control_summary(contents.control)
    if as_json:
        document = {"folder": folder, "format": contents.format, "groups": parts, "control_plane": control}
        print_json({**document, "warnings": list(contents.warnings)})
        return
    rows = [
        (name, number(kept.last_index), local_time(kept.made_ms)) for name, (_path, kept) in contents.groups.items()
    ]
    click.echo(f"{table(('Raft group', 'last entry', 'taken'), rows)}\n{_control_text(control)}\n{folder} is intact")
    _warn(contents.warnings)


@click.command(
    epilog="""\b
Examples:
  quorate restore /var/backups/orders-1 --data ./restored      then: quorate up --data ./restored
  quorate restore /var/backups/orders-1 --node n1 --config cluster.toml --data /var/lib/quorate
  quorate restore s3://backups/orders --node ns1 --config cluster.toml --data /var/lib/quorate
"""
)
@folder_argument
@click.option(
    "--group", "group_name", metavar="GROUP", help="Create only this Raft group. A backup of one group may be renamed."
)
@click.option("--node", metavar="NODE", help="Restore only this broker or name server, for `quorate serve`.")
@click.option(
    "--auto",
    "is_automatic",
    is_flag=True,
    help="With --node, for every start of a container: do nothing if the node has data or the backup has none for it.",
)
@local_command
def restore(
    folder: str, group_name: str | None, node: str | None, is_automatic: bool, target: Target, as_json: bool
) -> None:
    """Create the data directories of a new cluster from the backup in DIR. No running cluster is needed.

    The backup is verified first, and no existing data is overwritten. All nodes of a Raft group get the same log, so
    it is fully replicated from the start. Each new group has its own identity and rejects nodes of the old group.
    """
    from quorate.cli.restoring import Restore, has_data, lacks_part

    if is_automatic and node is None:
        raise click.UsageError("--auto needs --node")
    env, folder = real_env(keeps_owners=True), _location(folder)
    config, layout = load_config(env.files, target.config_path), layout_of(env.files, *target.paths)
    parts: list[dict[str, Any]] = []
    namesrvs: list[str] = []
    warnings: list[str] = []
    skipped = None
    with _explained_errors(layout.data):
        own = config.find(node) if is_automatic and node is not None else None
        if own is not None and has_data(env.files, layout, own):
            skipped = f"{layout.node(own.name)} has data"
        else:
            # One node's directory appears only when it is complete, so its log need not be downloaded twice.
            folder, stored, contents = _opened(folder, checks_logs=node is None)
            if own is not None and group_name is None and lacks_part(contents, own):
                skipped = f"the backup has nothing for {node}"
            else:
                restoring = Restore(env, stored, contents, layout, is_recovering=is_automatic)
                parts, namesrvs, warnings = restoring.run(config, group_name, node)
    if as_json:
        document = {**_if_only_one(parts, "group", "nodes", "last_index"), "data": layout.data}
        print_json({**document, "groups": parts, "namesrvs": namesrvs, "warnings": warnings, "folder": folder})
        return
    if skipped is not None:
        click.echo(f"{skipped}, so nothing was restored")
    elif folder.startswith(SCHEME):
        click.echo(f"restored from {folder}")
    if namesrvs:
        click.echo(f"{_control_text(_control_summary(contents.control))} on {', '.join(namesrvs)}")
    for part in parts:
        click.echo(f"{part['group']}: entries up to {number(part['last_index'])} on {', '.join(part['nodes'])}")
    _warn(warnings)
