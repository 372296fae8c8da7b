"""`quorate backup` and `quorate restore`: copy a Raft group's committed log, and create a new group from the copy."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any
from zlib import crc32

import click

from quorate.cli.exits import CHECK_FAILED, CLUSTER_ANSWERED_ERROR, NOBODY_REACHED, USAGE, Failure, print_json
from quorate.cli.output import number
from quorate.cli.run import run
from quorate.cli.target import (
    config_option,
    data_option,
    folder_argument,
    json_option,
    layout_of,
    load_config,
    remote_options,
)
from quorate.runtime.real import real_env
from quorate.runtime.system.processes import absolute_path

if TYPE_CHECKING:
    import quorate
    from dledger.core.membership import Members
    from dledger.store.manifest import Manifest, SegmentInfo
    from quorate.cluster.config import GroupSection
    from quorate.cluster.raft_groups import NodeView
    from quorate.runtime.env import Files

CHUNK_BYTES = 1 << 20
MIB = 1 << 20


@click.command(
    epilog="""\b
Examples:
  quorate backup /var/backups/orders-1          the only Raft group of the cluster
  quorate backup /var/backups/b --group broker-b --node n2
"""
)
@folder_argument
@click.option("--group", "group_name", metavar="GROUP", help="Raft group to back up [default: the only one].")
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
    """Back up a running Raft group's committed log and tables to the empty directory DIR.

    The backup contains everything that was acknowledged when the command started. Use `quorate restore` to create a new
    group from it.
    """
    run(_backup, absolute_path(folder), group_name, node, (namesrv, data_path, config_path), as_json)


async def _backup(
    folder: str, group_name: str | None, node: str | None, target: tuple[str | None, ...], as_json: bool
) -> None:
    from dledger.errors import LedgerError
    from dledger.tools.backup import Backup, finish_backup
    from quorate.cli.raft import reached

    env = real_env()
    try:
        if env.files.listdir(folder):
            raise Failure(f"{folder} is not empty; choose a new directory for the backup", USAGE)
    except OSError as error:  # not a directory, or not readable
        raise Failure(f"{folder}: {error.strerror}; choose a new directory for the backup", USAGE) from None
    started = env.clock.monotonic()
    async with reached((target[0], target[1], target[2])) as cluster:
        group = cluster.group(group_name)
        source = cluster.node(f"{group.name}/{node}")[1] if node is not None else _source(group.responding)
        manifest_info = await cluster.client.admin.raft.backup_manifest(source.address)
        try:
            env.files.make_dirs(f"{folder}/log")
            copy = _Copy(env.files, cluster.client, source.address, folder, manifest_info, is_shown=not as_json)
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
        except LedgerError as error:
            raise Failure(f"the copy is not usable: {error}; remove {folder} and try again", CHECK_FAILED) from None
        except OSError as error:
            raise Failure(f"cannot write to {folder}: {error.strerror}", CLUSTER_ANSWERED_ERROR) from None
    seconds = env.clock.monotonic() - started
    document = {
        "folder": folder,
        "group": kept.group,
        "node": kept.node_id,
        "last_index": kept.last_index,
        "bytes": copy.copied,
        "elapsed_ms": round(seconds * 1000),
    }
    if as_json:
        print_json(document)
    else:
        click.echo(
            f"{kept.group}: entries up to {number(kept.last_index)}, {number(copy.copied)} bytes from {kept.node_id} "
            f"in {seconds:.1f} s"
        )


def _source(nodes: tuple[NodeView, ...]) -> NodeView:
    """Choose the node to copy the backup from. Raises Failure if no node can serve its log.

    The follower with the highest commit index is preferred. The leader is the last resort.
    """
    serving = [node for node in nodes if node.report is not None and node.report["state"] == "serving"]
    if not serving:
        raise Failure("no node of the group has its log available now", NOBODY_REACHED)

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
                f"backup ({error}); remove {self._folder} and try again",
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
            click.echo(f"\r{self.copied // MIB:,} of {self._total // MIB:,} MiB ", nl=False, err=True)
        return data


@click.command(
    epilog="""\b
Examples:
  quorate restore /var/backups/orders-1 --data ./restored      then: quorate up --data ./restored
  quorate restore /var/backups/orders-1 --node n1 --config cluster.toml --data /var/lib/quorate
"""
)
@folder_argument
@click.option("--group", "group_name", metavar="GROUP", help="Raft group to create [default: the one in the backup].")
@click.option("--node", metavar="NODE", help="Restore only this node, for `quorate serve`. Repeat on every host.")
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
    """Create the data directories of a new Raft group from the backup in DIR. No running cluster is needed.

    All nodes get the same log, so the group is fully replicated from the start. The new group has its own identity and
    rejects nodes of the old group.
    """
    from dledger.errors import LedgerError
    from quorate.cluster.config import ConfigError
    from quorate.cluster.layout import UpRefused

    env = real_env()
    try:
        document = _restore(absolute_path(folder), group_name, node, data_path, config_path)
    except (ConfigError, UpRefused) as error:
        raise Failure(str(error), USAGE) from None
    except LedgerError as error:
        raise Failure(str(error), CHECK_FAILED) from None
    except OSError as error:
        where = error.filename or layout_of(env.files, data_path, config_path).data
        raise Failure(f"{where}: {error.strerror}", CLUSTER_ANSWERED_ERROR) from None
    if as_json:
        print_json(document)
    else:
        click.echo(
            f"{document['group']}: entries up to {number(document['last_index'])} on {', '.join(document['nodes'])}"
        )


def _restore(
    source: str, group_name: str | None, node: str | None, data_path: str | None, config_path: str | None
) -> dict[str, Any]:
    from dledger.store.format import Format
    from dledger.tools.backup import members_in, read_backup, restore_folder
    from quorate.cli.serve import Assignment, broker_config
    from quorate.cluster.layout import lock_data, prepare, write_identity

    env = real_env()
    kept, manifest = read_backup(env.files, source)
    config = load_config(env.files, config_path)
    name = group_name or kept.group
    group = config.group(name)
    layout = layout_of(env.files, data_path, config_path)
    wanted = _nodes_to_restore(group, members_in(env.files, source, manifest))
    places = {each.id: each.name for each in config.nodes() if each.group == name}
    if node is not None:
        wanted = [config.find(node).id]
    with lock_data(env, layout):
        for node_id in wanted:
            if env.files.listdir(layout.node(places[node_id])):
                raise Failure(f"{layout.node(places[node_id])} is not empty; restore into a new data directory", USAGE)
        identity = prepare(env, layout, config) if node is None else None
        for node_id in wanted:
            assignment = Assignment(
                config=config,
                node=config.find(places[node_id]),
                layout=layout,
                is_format_allowed=True,
                cluster_uuid=None if identity is None else identity.uuid,
            )
            settings = broker_config(assignment).group
            restore_folder(
                env,
                source,
                f"{layout.node(places[node_id])}/raft",
                Format(
                    cluster=config.cluster.name,
                    cluster_uuid=settings.effective_cluster_uuid,
                    group=name,
                    group_uuid=settings.group_uuid,
                    node_id=node_id,
                    segment_bytes=manifest.segment_bytes,
                ),
            )
        if identity is not None:
            write_identity(env.files, layout, identity.formatted_group(name))
    return {"group": name, "nodes": wanted, "data": layout.data, "last_index": kept.last_index}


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
