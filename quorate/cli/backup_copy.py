"""Downloads each Raft group's committed log, retained files and checkpoint from a node, for `quorate backup`."""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol
from zlib import crc32

import quorate
from dledger.errors import LogDamaged
from dledger.store.base import BaseRecord
from dledger.store.format import CHECKPOINT_FILE
from dledger.store.manifest import CHUNK_BYTES, Manifest, RetainedInfo, SegmentInfo
from dledger.store.retained import is_copy_of
from dledger.tools.backup import Backup, BackupSink, describe_segment, finish_backup
from quorate.cli.backup_cut import try_cut
from quorate.cli.backup_files import group_folder
from quorate.cli.exits import CHECK_FAILED, CLUSTER_ANSWERED_ERROR, NOBODY_REACHED, USAGE, Failure
from quorate.cli.output import show_progress
from quorate.cluster.raft_groups import GroupView, NodeView, view_node
from quorate.runtime.env import Env

_PROGRESS_BYTES: Final = 16 << 20
_CATCH_UP_S: Final = 0.5
"""Followers apply entries in batches, so they get this long to reach what their leader has reported."""
_ATTEMPTS: Final = 20
"""How often a cut is taken, and how often a node is asked whether it has reached the cut."""
_RENEW_S: Final = 10.0
"""How often the lease on the files of a waiting Raft group is renewed. A node grants it for a minute."""
_NO_CUT: Final = (
    "the backup may lack retries or dead letters that were moving between Raft groups, because clients sent them "
    "without pause or a group had no stable leader; try again"
)


class Writer(BackupSink, Protocol):
    """Stores the files of one backup, in a directory or a bucket. `folder` is the part of one Raft group."""

    def keeps_segment(self, folder: str, info: SegmentInfo) -> bool:
        """Add a closed segment to the backup if it is stored already, and return whether it was."""

    def write_segment(self, folder: str, info: SegmentInfo, data: bytearray) -> None: ...

    def keeps_retained(self, folder: str, info: RetainedInfo) -> bool:
        """Like `keeps_segment`, for a retained file."""

    def write_retained(self, folder: str, info: RetainedInfo, data: bytearray) -> None: ...

    def write_history(self, folder: str, data: bytes) -> None:
        """Store an encoded `quorate.cli.backup_history.History`."""


class ClusterCopy:
    """Copies the Raft groups of one backup. Call `prepare`, and then `write`."""

    def __init__(self, env: Env, client: quorate.Client, *, is_shown: bool) -> None:
        self._env = env
        self._client = client
        self._is_shown = is_shown
        self._waiting: list[tuple[NodeView, _Copy, bytes | None]] = []
        """The source, the download and the checkpoint of each group whose log is not being copied yet."""
        self._renewed_at = env.clock.monotonic()

    async def prepare(
        self, sources: Sequence[NodeView], refresh: Callable[[], Awaitable[list[GroupView]]]
    ) -> list[str]:
        """Decide what to copy from each of the nodes `sources`, and return the warnings. Raises Failure."""
        for source in sources:
            report = await self._client.admin.raft.backup_manifest(source.address, with_retained=True)
            if report["committed_position"] < source.raft.committed_position:
                raise Failure(
                    f"{source.name} has restarted, and lacks acknowledged messages; try again", NOBODY_REACHED
                )
            copy = _Copy(self._env, self._client, source.address, report, self._renew_leases, is_shown=self._is_shown)
            # The node keeps its checkpoint for one backup and a short time. It must also be older than the cut.
            self._waiting.append((source, copy, await copy.checkpoint()))
        if len(sources) == 1:
            return []
        for _ in range(_ATTEMPTS):
            cut = await try_cut(self._env, self._client, refresh)
            if all(cut.get(source.group, -1) >= copy.end for source, copy, _checkpoint in self._waiting):
                for source, copy, _checkpoint in self._waiting:
                    await self._wait_for(source, cut[source.group])
                    await copy.extend(cut[source.group])
                return []
            await self._pause()
        return [_NO_CUT]

    async def write(self, writer: Writer, folder: str) -> list[dict[str, Any]]:
        """Copy the groups into the backup `folder`, and return their parts of the JSON output.

        Raises Failure, LedgerError, or what `writer` raises.
        """
        parts = []
        while self._waiting:
            source, copy, checkpoint = self._waiting.pop(0)
            try:
                parts.append(await _copy_group(self._env, copy, checkpoint, writer, group_folder(folder, source.group)))
            except LogDamaged as error:
                advice = "try again, and choose another node with --node"
                raise Failure(f"the log of {source.address}: {error}; {advice}", CHECK_FAILED) from None
        return parts

    async def _wait_for(self, source: NodeView, position: int) -> None:
        for _ in range(_ATTEMPTS):
            node = await view_node(self._env, self._client, source.group, source.address, brief=True)
            if node.raft.committed_position >= position:
                return
            await self._pause()
        raise Failure(f"{source.name} has stopped following its leader; try again", NOBODY_REACHED)

    async def _pause(self) -> None:
        await self._renew_leases()
        await self._env.clock.sleep(_CATCH_UP_S)

    async def _renew_leases(self) -> None:
        if self._env.clock.monotonic() - self._renewed_at >= _RENEW_S:
            for _source, copy, _checkpoint in self._waiting:
                await copy.renew_lease()
            self._renewed_at = self._env.clock.monotonic()


async def _copy_group(env: Env, copy: _Copy, checkpoint: bytes | None, writer: Writer, folder: str) -> dict[str, Any]:
    started, report = env.clock.monotonic(), copy.report
    manifest = await copy.log(writer, folder)
    kept = Backup(
        cluster=report["cluster"],
        group=report["group"],
        group_uuid=report["group_uuid"],
        node_id=report["node_id"],
        made_ms=env.clock.wall_ms(),
        last_index=manifest.segments[-1].last_index,
        first_position=report["first_position"],
        end_position=manifest.segments[-1].end_position,
        checkpoint_index=None if checkpoint is None else report["checkpoint"]["index"],
    )
    if checkpoint is not None:
        await env.run_in_thread(writer.write_atomic, f"{folder}/{CHECKPOINT_FILE}", checkpoint)
    await env.run_in_thread(writer.write_history, folder, json.dumps(report.get("history", {})).encode())
    await env.run_in_thread(finish_backup, writer, folder, kept, manifest)
    return {
        "group": kept.group,
        "node": kept.node_id,
        "last_index": kept.last_index,
        "bytes": copy.copied,
        "elapsed_ms": round((env.clock.monotonic() - started) * 1000),
    }


def require_all_groups(groups: Sequence[GroupView]) -> None:
    """Raise Failure if `groups` know of another Raft group. Name servers do not list one that is down."""
    known = {name for group in groups if group.best for name in group.best.raft.other_groups}
    if missing := sorted(known - {group.name for group in groups}):
        raise Failure(
            f"Raft group {missing[0]} is down; start its nodes, back up another group with --group, or if it is gone "
            f"for good, run `quorate raft forget {missing[0]}`",
            NOBODY_REACHED,
        )


async def choose_sources(
    env: Env,
    groups: Sequence[GroupView],
    refresh: Callable[[], Awaitable[list[GroupView]]],
    previous: Callable[[str], str | None],
) -> list[NodeView]:
    """Choose a node of each Raft group that has all that was acknowledged before the backup began. Raises Failure."""
    ends, later = {group.name: _committed_position(group) for group in groups}, {}
    if any(node.raft.committed_position < ends[group.name] for group in groups for node in group.responding):
        await env.clock.sleep(_CATCH_UP_S)
        later = {group.name: group.responding for group in await refresh()}
    return [
        choose_source((*later.get(group.name, ()), *group.responding), ends[group.name], previous(group.name))
        for group in groups
    ]


def _committed_position(group: GroupView) -> int:
    """Return where a Raft group's acknowledged entries end, which only a leader knows. Raises Failure."""
    serving = [node for node in group.responding if node.raft.state == "serving"]
    if not serving:
        raise Failure(
            f"no node of Raft group {group.name} has its log available now; start its nodes, or back up another group "
            "with --group",
            NOBODY_REACHED,
        )
    if group.leader is None:
        raise Failure(
            f"Raft group {group.name} has no leader that responds, so its nodes may lack acknowledged messages; start "
            "the other nodes, or back up one as it is with --node",
            NOBODY_REACHED,
        )
    return max(node.raft.committed_position for node in serving)


def choose_source(nodes: Sequence[NodeView], position: int, previous: str | None) -> NodeView:
    """Choose the node to copy the backup from, among those whose committed log reaches `position`.

    Replicas' retained files differ, so the node `previous`, whose files are stored already, is preferred. Otherwise it
    is the follower with the highest commit index, or the leader if no follower keeps up.
    """

    def rank(node: NodeView) -> tuple[int, ...]:
        raft = node.raft
        is_previous = raft.node_id == previous
        return bool(raft.leader_id), not raft.retained_damaged, is_previous, not raft.ready, raft.commit_index

    current = (node for node in nodes if node.raft.state == "serving" and node.raft.committed_position >= position)
    return max(current, key=rank)


class _Copy:
    """Downloads what a node's backup manifest, `report`, lists."""

    def __init__(
        self,
        env: Env,
        client: quorate.Client,
        address: str,
        report: dict[str, Any],
        before_chunk: Callable[[], Awaitable[None]],
        *,
        is_shown: bool,
    ) -> None:
        self._env = env
        self._raft = client.admin.raft
        self._address = address
        self._before_chunk = before_chunk
        self.report = report
        self.end: int = report["committed_position"]
        """The position up to which the log is copied."""
        self._closed = [SegmentInfo(**plain) for plain in report["segments"]]
        self._shown = -1
        self._is_shown = is_shown and sys.stderr.isatty()
        self.copied = 0
        self._base = BaseRecord(**report["base"])
        self._first_base = self._base.first_base(report["segment_bytes"])
        self._retained = tuple(RetainedInfo(**plain) for plain in report.get("retained", ()))

    async def extend(self, end: int) -> None:
        """Copy the log up to the later position `end`, which the node has reached."""
        size = self.report["segment_bytes"]
        # Segments that were not committed may have been replaced since.
        self._closed = [info for info in self._closed if info.end_position <= self.end]
        base = self._closed[-1].base + size if self._closed else self._first_base
        if end > base + size:
            later = await self._raft.backup_manifest(self._address, with_retained=True)
            added = [SegmentInfo(**plain) for plain in later["segments"] if plain["base"] >= base]
            if not added or added[0].base != base:
                raise Failure(f"{self._address} no longer has the data to copy; try again", CLUSTER_ANSWERED_ERROR)
            self._closed += added
            await self.renew_lease()  # the new manifest's lease may begin later
        self.end = end

    async def renew_lease(self) -> None:
        """Read the first byte, which makes the node keep all files."""
        where = {"retained_id": self._retained[0].id} if self._retained else {"position": self._first_base}
        with suppress(quorate.QuorateError):  # the download reports a problem that lasts
            await self._raft.backup_chunk(self._address, nbytes=1, **where)

    async def log(self, writer: Writer, folder: str) -> Manifest:
        """Give the retained files and the committed segments to `writer`, and return their manifest."""
        report = self.report
        for retained in self._retained:
            if not writer.keeps_retained(folder, retained):
                await self._retained_file(writer, folder, retained)
        segments: list[SegmentInfo] = []
        for info in self._closed:
            if info.end_position > self.end:
                break
            is_stored = writer.keeps_segment(folder, info)
            if not is_stored and await self._segment(writer, folder, info.base, info.used_bytes, segments) != info:
                raise LogDamaged(f"the segment at position {info.base} differs from the node's manifest")
            segments.append(info)
        base = segments[-1].base + report["segment_bytes"] if segments else self._first_base
        if (used := self.end - base) > 0:
            segments.append(await self._segment(writer, folder, base, used, segments))
        if not segments:
            raise Failure("nothing is committed in this group yet: there is nothing to back up", USAGE)
        return Manifest(self._base, report["segment_bytes"], tuple(segments), self._retained)

    async def _retained_file(self, writer: Writer, folder: str, info: RetainedInfo) -> None:
        data = await self._download(info.nbytes, "offset", 0, retained_id=info.id)
        if not is_copy_of(info, data):
            raise LogDamaged(f"the retained file {info.name} is damaged")
        await self._env.run_in_thread(writer.write_retained, folder, info, data)

    async def _segment(
        self, writer: Writer, folder: str, base: int, used_bytes: int, earlier: list[SegmentInfo]
    ) -> SegmentInfo:
        """Verify a segment before it is stored, because later backups may rely on it without reading it."""
        data = await self._download(used_bytes, "position", base)
        info = describe_segment(data, base, earlier[-1] if earlier else None)
        await self._env.run_in_thread(writer.write_segment, folder, info, data)
        return info

    async def checkpoint(self) -> bytes | None:
        known = self.report["checkpoint"]
        if known is None:
            return None
        data = bytes(await self._download(known["nbytes"], "offset", 0, checkpoint_index=known["index"]))
        if crc32(data) != known["crc32"]:
            raise Failure("the checkpoint was corrupted in transit; try again", CHECK_FAILED)
        return data

    async def _download(self, total: int, key: str, start: int, **file: int) -> bytearray:
        """Read `total` bytes from `start` on. `key` is the request's field for the place of a chunk."""
        data = bytearray(total)
        for offset in range(0, total, CHUNK_BYTES):
            nbytes = min(CHUNK_BYTES, total - offset)
            await self._before_chunk()
            data[offset : offset + nbytes] = await self._chunk(nbytes, **file, **{key: start + offset})
        return data

    async def _chunk(self, nbytes: int, **where: int) -> bytes:
        try:
            data, crc = await self._raft.backup_chunk(self._address, nbytes=nbytes, **where)
        except quorate.RequestRefused as error:
            raise Failure(
                f"{self._address} no longer has the data to copy, possibly because retention deleted it during the "
                f"backup ({error}); try again, or choose another node with --node",
                CLUSTER_ANSWERED_ERROR,
            ) from None
        if len(data) != nbytes or crc32(data) != crc:
            raise Failure(
                f"a chunk was truncated or corrupted in transit ({len(data)} of {nbytes} bytes); try again",
                CHECK_FAILED,
            )
        self.copied += nbytes
        if self._is_shown and self.copied // _PROGRESS_BYTES != self._shown:
            self._shown = self.copied // _PROGRESS_BYTES
            total = self.end - self._first_base + sum(info.nbytes for info in self._retained)
            show_progress(f"{self.copied >> 20:,} of {total >> 20:,} MiB")
        return data
