"""`quorate backup`, `quorate backup verify` and `quorate restore`: copy a cluster's data, and create a new cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from zlib import crc32

import click

from quorate.cli.exits import CHECK_FAILED, CLUSTER_ANSWERED_ERROR, NOBODY_REACHED, USAGE, Failure, print_json
from quorate.cli.output import number, printable, show_progress, table
from quorate.cli.run import run
from quorate.cli.target import (
    config_of,
    config_option,
    data_option,
    folder_argument,
    json_option,
    layout_of,
    load_config,
    remote_options,
)
from quorate.cli.times import local_time
from quorate.cluster.hints import command
from quorate.runtime.real import real_env
from quorate.runtime.system.processes import absolute_path

if TYPE_CHECKING:
    import quorate
    from dledger.core.membership import Members
    from dledger.store.manifest import Manifest, SegmentInfo
    from dledger.tools.backup import Backup
    from namesrv.registry import ControlState
    from quorate.cli.backup_files import Contents
    from quorate.cli.connect import Target
    from quorate.cluster.config import ClusterConfig, GroupSection
    from quorate.cluster.layout import Layout
    from quorate.cluster.raft_groups import NodeView
    from quorate.runtime.cluster_secrets import ClusterSecrets
    from quorate.runtime.env import Env, Files

CHUNK_BYTES = 1 << 20
MIB = 1 << 20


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
  quorate backup /var/backups/b --group broker-b --node n2
""",
)
@folder_argument
@click.option("--group", "group_name", metavar="GROUP", help="Back up only this Raft group, without the control plane.")
@click.option("--node", metavar="NODE", help="Read from this node [default: a follower].")
@remote_options
@json_option
def backup(
    folder: str,
    group_name: str | None,
    node: str | None,
    namesrv: str | None,
    data_path: str | None,
    config_path: str | None,
    as_json: bool,
) -> None:
    """Back up a running cluster to the empty directory DIR, or check a backup with `quorate backup verify DIR`.

    The backup contains each Raft group's committed log and tables, and the control plane: the name servers' settings,
    and the users with their rules and secret keys. Use `quorate restore` to create a new cluster from it.
    """
    run(_backup, absolute_path(folder), group_name, node, (namesrv, data_path, config_path), as_json)


async def _backup(folder: str, group_name: str | None, node: str | None, target: Target, as_json: bool) -> None:
    from dledger.errors import LedgerError
    from quorate._admin.control_plane import ControlCopy, ControlPlaneReader
    from quorate.cli.backup_files import finish, group_folder
    from quorate.cli.raft import answering, reached

    env = real_env()
    try:
        if env.files.listdir(folder):
            raise Failure(f"{folder} is not empty; choose a new directory for the backup", USAGE)
    except OSError as error:  # not a directory, or not readable
        raise Failure(f"{folder}: {error.strerror}; choose a new directory for the backup", USAGE) from None
    started = env.clock.monotonic()
    async with reached(target) as cluster:
        if node is not None:
            name = cluster.group(group_name).name
            sources = [cluster.node(f"{name}/{node}")[1]]
        else:
            groups = answering(cluster.groups) if group_name is None else [cluster.group(group_name)]
            sources = [_source(group.name, group.responding) for group in groups]
        control = ControlCopy(None, ())
        if group_name is None:
            control = await ControlPlaneReader(cluster.client.admin, env).read(_cluster_secrets(env.files, target))
        try:
            parts = [
                await _copy_group(env, cluster.client, source, group_folder(folder, source.group), not as_json)
                for source in sources
            ]
            finish(env.files, folder, [source.group for source in sources], control.snapshot, control.warnings)
        except LedgerError as error:
            raise Failure(f"the copy is not usable: {error}; remove {folder} and try again", CHECK_FAILED) from None
        except OSError as error:
            raise Failure(f"cannot write to {folder}: {error.strerror}", CLUSTER_ANSWERED_ERROR) from None
    _print_backup(folder, parts, control.snapshot, control.warnings, env.clock.monotonic() - started, as_json)


def _cluster_secrets(files: Files, target: Target) -> ClusterSecrets | str:
    """Return the cluster secret from the configuration, or the reason why it is not available."""
    from quorate.cluster.config import ConfigError
    from quorate.cluster.security import read_secrets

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


async def _copy_group(
    env: Env, client: quorate.Client, source: NodeView, folder: str, is_shown: bool
) -> dict[str, Any]:
    """Copy one Raft group from the node `source` into `folder`, and return its part of the JSON output."""
    from dledger.tools.backup import Backup, finish_backup

    started = env.clock.monotonic()
    manifest_info = await client.admin.raft.backup_manifest(source.address)
    env.files.make_dirs(f"{folder}/log")
    copy = _Copy(env.files, client, source.address, folder, manifest_info, is_shown=is_shown)
    manifest = await copy.take()
    kept = Backup(
        cluster=manifest_info["cluster"],
        group=manifest_info["group"],
        group_uuid=manifest_info["group_uuid"],
        node_id=manifest_info["node_id"],
        made_ms=env.clock.wall_ms(),
        last_index=manifest.segments[-1].last_index,
        first_position=manifest_info["first_position"],
        end_position=manifest.segments[-1].end_position,
        checkpoint_index=None if manifest_info["checkpoint"] is None else manifest_info["checkpoint"]["index"],
    )
    finish_backup(env.files, folder, kept, manifest)
    return {
        "group": kept.group,
        "node": kept.node_id,
        "last_index": kept.last_index,
        "bytes": copy.copied,
        "elapsed_ms": round((env.clock.monotonic() - started) * 1000),
    }


def _print_backup(
    folder: str,
    parts: list[dict[str, Any]],
    snapshot: bytes | None,
    warnings: Sequence[str],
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


def _source(group: str, nodes: tuple[NodeView, ...]) -> NodeView:
    """Choose the node to copy the backup from. Raises Failure if no node can serve its log.

    The follower with the highest commit index is preferred. The leader is the last resort.
    """
    serving = [node for node in nodes if node.report is not None and node.report["state"] == "serving"]
    if not serving:
        raise Failure(
            f"no node of Raft group {group} has its log available now; start its nodes, or back up another group with "
            "--group",
            NOBODY_REACHED,
        )

    def fitness(node: NodeView) -> tuple[bool, int]:
        assert node.report is not None
        return not node.report["ready"], int(node.report["commit_index"])

    return max(serving, key=fitness)


class _Copy:
    """Downloads a node's committed log segments and its checkpoint (metadata snapshot) into the backup directory."""

    def __init__(
        self,
        files: Files,
        client: quorate.Client,
        address: str,
        folder: str,
        manifest_info: dict[str, Any],
        *,
        is_shown: bool,
    ) -> None:
        self._files = files
        self._raft = client.admin.raft
        self._address = address
        self._folder = folder
        self._manifest_info = manifest_info
        self._shown = -1
        self._is_shown = is_shown and sys.stderr.isatty()
        self.copied = 0
        self._total = manifest_info["committed_position"] - manifest_info["first_position"]

    async def take(self) -> Manifest:
        """Download the committed log and the metadata snapshot, and return a manifest that lists the log segments.

        Raises Failure, LedgerError or OSError.
        """
        from dledger.store.base import BaseRecord
        from dledger.store.manifest import Manifest, SegmentInfo
        from dledger.tools.backup import describe_tail

        manifest_info = self._manifest_info
        segments: list[SegmentInfo] = []
        for plain in manifest_info["segments"]:
            info = SegmentInfo(**plain)
            if info.end_position <= manifest_info["committed_position"]:
                await self._segment(info.base, info.used_bytes)
                segments.append(info)
        base = segments[-1].base + manifest_info["segment_bytes"] if segments else manifest_info["first_position"]
        used = manifest_info["committed_position"] - base
        if used > 0:
            await self._segment(base, used)
            before = segments[-1] if segments else None
            segments.append(describe_tail(self._files, self._folder, base, used, before))
        if not segments:
            raise Failure("nothing is committed in this group yet: there is nothing to back up", USAGE)
        await self._checkpoint()
        return Manifest(BaseRecord(**manifest_info["base"]), manifest_info["segment_bytes"], tuple(segments))

    async def _segment(self, base: int, used_bytes: int) -> None:
        file = self._files.open(f"{self._folder}/log/{base:020d}", create=True)
        try:
            for offset in range(0, used_bytes, CHUNK_BYTES):
                nbytes = min(CHUNK_BYTES, used_bytes - offset)
                file.pwrite(await self._chunk(nbytes, position=base + offset), offset)
            await file.sync()
        finally:
            file.close()

    async def _checkpoint(self) -> None:
        known = self._manifest_info["checkpoint"]
        if known is None:
            return
        parts = []
        for offset in range(0, known["nbytes"], CHUNK_BYTES):
            nbytes = min(CHUNK_BYTES, known["nbytes"] - offset)
            parts.append(await self._chunk(nbytes, checkpoint_index=known["index"], offset=offset))
        data = b"".join(parts)
        if crc32(data) != known["crc32"]:
            raise Failure("the checkpoint was corrupted in transit; try again", CHECK_FAILED)
        self._files.write_atomic(f"{self._folder}/checkpoint", data)

    async def _chunk(self, nbytes: int, **where: int) -> bytes:
        import quorate

        try:
            data, crc = await self._raft.backup_chunk(self._address, nbytes=nbytes, **where)
        except quorate.RequestRefused as error:
            raise Failure(
                f"{self._address} no longer has the data to copy, possibly because retention deleted it during the "
                f"backup ({error}); try again with a new directory",
                CLUSTER_ANSWERED_ERROR,
            ) from None
        if len(data) != nbytes or crc32(data) != crc:
            raise Failure(
                f"a chunk was truncated or corrupted in transit ({len(data)} of {nbytes} bytes); try again",
                CHECK_FAILED,
            )
        self.copied += nbytes
        if self._is_shown and self.copied // (16 * MIB) != self._shown:
            self._shown = self.copied // (16 * MIB)
            show_progress(f"{self.copied // MIB:,} of {self._total // MIB:,} MiB")
        return data


@contextmanager
def _explained_errors(folder: str) -> Iterator[None]:
    """Convert the errors of reading a backup or writing a data directory into a Failure.

    `folder` is named in the message if an OSError has no path of its own.
    """
    from dledger.errors import LedgerError
    from quorate.cluster.config import ConfigError
    from quorate.cluster.layout import UpRefused

    try:
        yield
    except (ConfigError, UpRefused) as error:
        raise Failure(str(error), USAGE) from None
    except LedgerError as error:
        raise Failure(printable(str(error)), CHECK_FAILED) from None
    except OSError as error:
        raise Failure(f"{error.filename or folder}: {error.strerror}", CLUSTER_ANSWERED_ERROR) from None


def _verified(folder: str) -> Contents:
    from quorate.cli import backup_files

    with _explained_errors(folder):
        return backup_files.verify(real_env().files, folder)


@click.command(epilog="\b\nExamples:\n  quorate backup verify /var/backups/orders-1 --json")
@folder_argument
@json_option
def verify(folder: str, as_json: bool) -> None:
    """Check that the backup in DIR is complete and unaltered. No running cluster is needed, and nothing is changed.

    Exit code 5 means that a file is missing, truncated or altered, or that the backup was never finished.
    """
    folder = absolute_path(folder)
    contents = _verified(folder)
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
  quorate restore /var/backups/orders-1 --node ns1 --config cluster.toml --data /var/lib/quorate
"""
)
@folder_argument
@click.option(
    "--group", "group_name", metavar="GROUP", help="Create only this Raft group. A backup of one group may be renamed."
)
@click.option("--node", metavar="NODE", help="Restore only this broker or name server, for `quorate serve`.")
@data_option
@config_option
@json_option
def restore(
    folder: str,
    group_name: str | None,
    node: str | None,
    data_path: str | None,
    config_path: str | None,
    as_json: bool,
) -> None:
    """Create the data directories of a new cluster from the backup in DIR. No running cluster is needed.

    The backup is verified first, and no existing data is overwritten. All nodes of a Raft group get the same log, so
    it is fully replicated from the start. Each new group has its own identity and rejects nodes of the old group.
    """
    files = real_env().files
    config, layout = load_config(files, config_path), layout_of(files, data_path, config_path)
    contents = _verified(absolute_path(folder))
    with _explained_errors(layout.data):
        parts, namesrvs, warnings = _restore(contents, config, layout, group_name, node)
    if as_json:
        document = {**_if_only_one(parts, "group", "nodes", "last_index"), "data": layout.data}
        print_json({**document, "groups": parts, "namesrvs": namesrvs, "warnings": warnings})
        return
    if namesrvs:
        click.echo(f"{_control_text(_control_summary(contents.control))} on {', '.join(namesrvs)}")
    for part in parts:
        click.echo(f"{part['group']}: entries up to {number(part['last_index'])} on {', '.join(part['nodes'])}")
    _warn(warnings)


def _restore(
    contents: Contents, config: ClusterConfig, layout: Layout, group_name: str | None, node: str | None
) -> tuple[list[dict[str, Any]], list[str], list[str]]:
    """Restore the selected parts. Return the JSON of each Raft group, the restored name servers, and warnings."""
    from dledger.tools.backup import members_in, read_backup
    from namesrv.seed import has_state, seed
    from quorate.cluster.config import with_groups
    from quorate.cluster.layout import lock_data, prepare, write_identity

    env, warnings = real_env(), list(contents.warnings)
    is_everything = group_name is None and node is None
    if is_everything and len(contents.groups) > len(config.groups):
        config = with_groups(config, len(contents.groups))
        start = command("up", "--groups", str(len(config.groups)))
        warnings.append(f"the configuration has fewer Raft groups than the backup; start them all with `{start}`")
    sources = _groups_to_restore(contents, config, group_name, node)
    members: dict[str, list[str]] = {}
    for name, (path, _kept) in sources.items():
        wanted = _nodes_to_restore(config.group(name), members_in(env.files, path, read_backup(env.files, path)[1]))
        members[name] = wanted if node is None else [config.find(node).id]
    namesrvs = [each.name for each in config.namesrvs if contents.control is not None and is_everything]
    if node is not None and not sources:
        namesrvs = [config.find(node).name]
    with lock_data(env, layout):
        for each in config.nodes():
            if each.id in members.get(each.group or "", ()) and env.files.listdir(layout.node(each.name)):
                raise Failure(f"{layout.node(each.name)} is not empty; restore into a new data directory", USAGE)
        if any(has_state(env.files, layout.node(name)) for name in namesrvs):
            if node is not None:
                raise Failure(f"{layout.node(namesrvs[0])} is not empty; restore into a new data directory", USAGE)
            namesrvs = []
            warnings.append(f"the name servers in {layout.data} keep their own users and settings")
        identity = prepare(env, layout, config) if node is None else None
        if namesrvs and contents.control is not None:
            folders = [layout.node(name) for name in namesrvs]
            seed(env.files, folders, contents.control, is_replicated=len(config.namesrvs) > 1)
            if contents.control.access and config.access_mode == "off":
                warnings.append(
                    "the backup has users, but access control is off; configure [access] or use `up --secure`"
                )
        for name, (path, _kept) in sources.items():
            _restore_group(env, path, config, layout, name, members[name], None if identity is None else identity.uuid)
            if identity is not None:
                identity = identity.formatted_group(name)
                write_identity(env.files, layout, identity)
    parts = [
        {"group": name, "nodes": members[name], "last_index": kept.last_index} for name, (_, kept) in sources.items()
    ]
    return parts, namesrvs, warnings


def _groups_to_restore(
    contents: Contents, config: ClusterConfig, group_name: str | None, node: str | None
) -> dict[str, tuple[str, Backup]]:
    """Return the part of the backup from which each selected Raft group is created. Raises Failure or ConfigError.

    The result is empty if `node` is a name server.
    """
    selected = None if node is None else config.find(node)
    if selected is not None and selected.group is None:
        if contents.control is None:
            raise Failure(f"the backup has no control plane, so name server {node} needs no restore", USAGE)
        return {}
    if len(contents.groups) == 1:
        return {group_name or name: part for name, part in contents.groups.items()}
    name = group_name or (None if selected is None else selected.group)
    if name is None:
        return contents.groups
    if name not in contents.groups:
        raise Failure(f'the backup has no Raft group "{name}"; it has {", ".join(contents.groups)}', USAGE)
    return {name: contents.groups[name]}


def _restore_group(
    env: Env, source: str, config: ClusterConfig, layout: Layout, name: str, members: list[str], uuid: str | None
) -> None:
    """Give the `members` of the Raft group `name` the log in `source`. `uuid` is the cluster's id under `up`."""
    from dledger.store.format import Format
    from dledger.tools.backup import read_backup, restore_folder
    from quorate.cli.serve import Assignment, broker_config

    segment_bytes = read_backup(env.files, source)[1].segment_bytes
    for node_id in members:
        node = config.find(f"{name}/{node_id}")
        assignment = Assignment(config=config, node=node, layout=layout, is_format_allowed=True, cluster_uuid=uuid)
        settings = broker_config(assignment).group
        identity = Format(
            cluster=config.cluster.name,
            cluster_uuid=settings.effective_cluster_uuid,
            group=name,
            group_uuid=settings.group_uuid,
            node_id=node_id,
            segment_bytes=segment_bytes,
        )
        restore_folder(env, source, f"{layout.node(node.name)}/raft", identity)


def _nodes_to_restore(group: GroupSection, members: Members | None) -> list[str]:
    """Return the names of the nodes to restore: the nodes of `group` that were members when the backup was taken.

    `members` is the membership recorded in the backup, or None if the group still had its initial members. Raises
    Failure if the node names in the configuration do not match that membership.

    Addresses need not match. If a peer is unreachable at the address in the backup, a node tries the address in the
    configuration.
    """
    voters = [founder.name for founder in group.founders] if members is None else list(members.voters)
    names = voters if members is None else members.all
    present = [node.name for node in group.present]
    missing = [name for name in voters if name not in present]
    gone = [node.name for node in group.present if not node.join and node.name not in names]
    about = f"the voters in the backup are {', '.join(voters)}"
    if missing:
        raise Failure(
            f"{about}, but group {group.name} of the configuration lacks {', '.join(missing)}; list each of them "
            "there, without removed = true",
            USAGE,
        )
    if gone:
        raise Failure(f"{about}; set removed = true for {', '.join(gone)} in the configuration", USAGE)
    return [name for name in present if name in names]
