"""Handlers for Quorate's own Raft admin requests. Their bodies are JSON with snake_case keys.

| code | request body | response body |
|---|---|---|
| RAFT_DESCRIBE | -; optional header field `brief` | all of `GroupStatistics`, and the identity of the group and node |
| NODE_HEALTH | - | `ok` and `reason` for each health check |
| RAFT_TRANSFER | `target` (node id, or null for the most up to date) | `leader` |
| RAFT_CHANGE_MEMBERS | `action` (add_learner, promote, remove), `node`, `address` (host:port) | `voters`, `learners` |
| RAFT_ACCEPT_LOSS | - | `recovering`, `damaged`, `first_index`, `last_index`, `durable_index`, `commit_index` |
| RAFT_DELETE_EXPIRED | `position` (null to apply the retention rules) | `first_position`, `trim_position` |
| RAFT_DRAIN | `draining` | - |
| RAFT_DRAIN_STATUS | - | `DrainStatus` |
| RAFT_FORGET_GROUP | -; header fields `name`, `close`, `raftGroups`, `closedMs`, `released`, `undo` | - |
| RAFT_BACKUP_MANIFEST | `with_retained` | the log's range, closed segments, retained files and checkpoint |
| RAFT_BACKUP_CHUNK | `nbytes`; `position`, or `offset` in `checkpoint_index` or `retained_id` | bytes; field `crc32` |

An error response gives the reason in its remark.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import attrs
import msgspec

from broker.monitoring.runtime_info import held_by, largest_topics
from broker.remoting.incremental import Listing, LongResponses
from broker.remoting.responses import Client, respond_when_logged, start_job
from broker.service import ErrorCode, Failure
from broker.state.proposer import is_committed
from broker.state.resets import EPOCHS_MAX
from dledger.core.membership import AddLearner, Change, Promote, Remove
from dledger.errors import LedgerError, NotLeader
from dledger.recovery.fetch import TRIMMED_ALONE
from dledger.store.checkpoint import pack_checkpoint, read_checkpoint
from dledger.store.incoming import retained_problem
from quorate.remoting.bodies import DrainStatus, decode_strict_request
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.headers import optional, require
from quorate.remoting.topic_versions import version_text
from quorate.runtime.group_settings import ChangeableSettings, LogSettings, StartupSettings
from quorate.runtime.health import CHECKS, verdicts_body
from quorate.runtime.hosts import split_address
from quorate.runtime.limits import open_files_max
from quorate.runtime.settings import values_of

if TYPE_CHECKING:
    from broker.context import BrokerContext

CHUNK_BYTES_MAX: Final = 1024 * 1024
BACKUP_IDLE_S: Final = 600.0
"""How long the checkpoint of an abandoned backup is kept in memory."""
BACKUP_LEASE_S: Final = 60.0
"""After each RAFT_BACKUP_CHUNK request, the files still to be copied are neither deleted nor compacted this long."""


class TransferBody(msgspec.Struct):
    target: str | None = None


class ChangeMembersBody(msgspec.Struct):
    action: str
    node: str
    address: str = ""


class DrainBody(msgspec.Struct):
    draining: bool


class DeleteExpiredBody(msgspec.Struct):
    position: int | None = None


class BackupManifestBody(msgspec.Struct):
    with_retained: bool = False
    """Whether the client copies retained files. Releases before 0.6.0 would omit them."""


class BackupChunkBody(msgspec.Struct):
    nbytes: int
    position: int | None = None
    checkpoint_index: int | None = None
    retained_id: int | None = None
    offset: int = 0


class RaftProcessor:
    """Handles the RAFT_* admin requests for this node's Raft group."""

    def __init__(self, broker: BrokerContext, long: LongResponses) -> None:
        self._long = long
        self._broker = broker
        self._raft = broker.raft
        self._clock = broker.env.clock
        self._backup: tuple[int, bytes] | None = None
        """The checkpoint being backed up: (index of the last log entry that it covers, the file's content)."""
        self._backup_at = 0.0
        broker.on_evict.append(self._forget_abandoned_backup)

    # ---------------------------------------------------------------------------------------------------------- status

    def describe(self, request: Command, conn: Client) -> bytes:
        """Handle RAFT_DESCRIBE: return this node's Raft status and settings."""
        return _json(request, description(self._broker, is_brief=request.ext.get("brief") == "true"))

    def health(self, request: Command, conn: Client) -> bytes | None:
        """Handle NODE_HEALTH: run all health checks of this node."""
        return self._in_job(self._health, request, conn, None)

    async def _health(self, request: Command, conn: Client, _nothing: None) -> bytes:
        body = verdicts_body({name: await self._broker.health.check(name) for name in CHECKS})
        return encode_response(request, ResponseCode.SUCCESS, body=body)

    # --------------------------------------------------------------------------------------------------------- changes

    def transfer(self, request: Command, conn: Client) -> bytes | None:
        """Handle RAFT_TRANSFER. Responds once another node is the leader or the transfer has failed."""
        body = decode_strict_request(request.body, TransferBody)
        members = self._raft.statistics().members
        if body.target is not None and body.target not in members:
            remark = f"{body.target} is not a voter of this group; the voters are {', '.join(members)}"
            return _reject(request, remark, ResponseCode.INVALID_PARAMETER)
        return self._in_job(self._transfer, request, conn, body.target)

    async def _transfer(self, request: Command, conn: Client, target: str | None) -> bytes:
        is_made = target == self._raft.node_id and await self._is_log_committed()
        reason = None if is_made else await self._raft.transfer_and_wait(target)
        if reason is not None:
            return _reject(request, f"leadership was not transferred: {reason}")
        return _json(request, {"leader": self._raft.leader_id})

    def change_members(self, request: Command, conn: Client) -> bytes | None:
        """Handle RAFT_CHANGE_MEMBERS. Responds once the membership change is committed."""
        body = decode_strict_request(request.body, ChangeMembersBody)
        change = _change_of(body)
        if isinstance(change, str):
            return _reject(request, change, ResponseCode.INVALID_PARAMETER)
        return self._in_job(self._change_members, request, conn, change)

    async def _change_members(self, request: Command, conn: Client, change: Change) -> bytes:
        try:
            await self._raft.change_members(change)
        except NotLeader as error:
            return _reject(request, str(error), ResponseCode.SERVICE_NOT_AVAILABLE)
        except LedgerError as error:
            if not self._is_made(change) or not await self._is_log_committed():
                return _reject(request, str(error))
        statistics = self._raft.statistics()
        self._broker.log.info("members changed", change=str(change), by=conn.peer_text)
        return _json(request, {"voters": statistics.members, "learners": statistics.learners})

    async def _is_log_committed(self) -> bool:
        """Commit an empty entry. That shows that this node leads, and that an earlier, equal request has succeeded."""
        return await is_committed(partial(self._broker.state.proposer.propose_ops, []))

    def _is_made(self, change: Change) -> bool:
        now, node = self._raft.statistics(), change.node
        is_member = node in now.members or node in now.learners
        if isinstance(change, AddLearner):
            return is_member and now.addresses.get(node) == change.address
        return node in now.members if isinstance(change, Promote) else not is_member

    def accept_loss(self, request: Command, conn: Client) -> bytes:
        """Handle RAFT_ACCEPT_LOSS, with which an operator accepts possible data loss on this node.

        If the node may have lost entries in a power loss, it rejoins its Raft group with the log that it has. If the
        node is repairing a damaged log, it gives up the damaged entries that no other node can supply.
        """
        before = self._raft.statistics()
        if not before.recovering and not before.damaged:
            return _reject(request, f"{before.node_id} is not recovering: there is nothing to accept")
        try:
            self._raft.accept_loss()
        except LedgerError as error:
            return _reject(request, str(error))
        self._broker.log.warning(
            "possible data loss on this node is accepted",
            last_index=before.last_index,
            damaged=before.damaged,
            by=conn.peer_text,
        )
        names = ("recovering", "damaged", "first_index", "last_index", "durable_index", "commit_index")
        return _json(request, {name: getattr(before, name) for name in names})

    def delete_expired(self, request: Command, conn: Client) -> bytes:
        """Handle RAFT_DELETE_EXPIRED: delete old log segments now, without waiting for the configured hour.

        The request may name a log position to delete up to. Otherwise the retention rules decide.
        """
        body = decode_strict_request(request.body, DeleteExpiredBody) if request.body else DeleteExpiredBody()
        position: int | None = None
        if body.position is None:
            self._raft.delete_expired()
        else:
            try:
                position = self._raft.trim_to(body.position)
            except NotLeader:
                raise
            except LedgerError as error:
                return _reject(request, str(error))
        return _json(request, {"first_position": self._raft.first_position, "trim_position": position})

    def delete_expired_log(self, request: Command, conn: Client) -> bytes:
        """Handle DELETE_EXPIRED_COMMITLOG (`mqadmin deleteExpiredCommitLog`) by applying retention now."""
        self._raft.delete_expired()
        return encode_response(request, ResponseCode.SUCCESS)

    def forget_group(self, request: Command, conn: Client) -> None:
        """Handle RAFT_FORGET_GROUP."""
        ext, others = request.ext, self._broker.subscriptions.raft_groups
        name, respond = require(ext, "name", str), respond_when_logged(self._broker.loop, request, conn)
        if optional(ext, "undo", bool, False):
            others.expect(name, respond)
        elif optional(ext, "close", bool, False):
            others.close(ext.get("raftGroups"), respond)
        elif name == self._broker.config.broker_name:
            others.release(optional(ext, "closedMs", int, 0), respond)
        elif closed_ms := optional(ext, "closedMs", int, 0):
            others.confirm_learned(name, closed_ms, respond)
        else:
            others.forget(name, respond, is_released=optional(ext, "released", bool, False))

    def drain(self, request: Command, conn: Client) -> None:
        """Handle RAFT_DRAIN. Responds once the change is committed and the name servers have the new routes."""
        broker, is_draining = self._broker, decode_strict_request(request.body, DrainBody).draining
        respond = respond_when_logged(broker.loop, request, conn)

        def done(failure: Failure | None) -> None:
            if failure is None:
                broker.log.info("drain started" if is_draining else "drain ended", by=conn.peer_text)
                broker.registration.when_registered(lambda: respond(None))
            else:
                respond(failure)

        listed, consequence = request.ext.get("raftGroups"), "not wait for this one after the end of its drain"
        problem = broker.subscriptions.raft_groups.outage_problem(listed, consequence)
        if broker.state.topics.is_released and problem:
            respond(Failure(ErrorCode.FAILED, problem))
        else:
            broker.group_drain.change(is_draining, done)

    def drain_status(self, request: Command, conn: Client) -> bytes | None:
        """Handle RAFT_DRAIN_STATUS: count the unfinished messages of the Raft group."""
        status = DrainStatus()
        listing = Listing(request, status, "topics")
        steps = self._broker.group_drain.count(status, listing, listing.append)
        return self._long.respond_with(request, conn, listing, steps)

    # ---------------------------------------------------------------------------------------------------------- backup

    def backup_manifest(self, request: Command, conn: Client) -> bytes | None:
        """Handle RAFT_BACKUP_MANIFEST: list the files and the checkpoint that a backup must copy."""
        body = decode_strict_request(request.body, BackupManifestBody)
        return self._in_job(self._backup_manifest, request, conn, body.with_retained)

    async def _backup_manifest(self, request: Command, conn: Client, with_retained: bool) -> bytes:
        run_in_thread = self._broker.env.run_in_thread
        # The files stop changing first, so that the checkpoint is at least as new as each of them.
        self._hold(conn, self._raft.first_position)
        await self._raft.wait_for_replacements()
        found = await run_in_thread(read_checkpoint, self._broker.env.files, self._raft.config.data_dir)
        self._backup = None if found is None else (found.index, await run_in_thread(pack_checkpoint, found))
        self._backup_at = self._clock.monotonic()
        manifest = self._raft.manifest()
        if manifest is None:
            return self._end_backup(request, conn, "the log is not served now", ResponseCode.SERVICE_NOT_AVAILABLE)
        if self._raft.has_trimmed_alone:
            return self._end_backup(request, conn, f"{TRIMMED_ALONE}; back up another node")
        if manifest.base.retained_span and not with_retained:
            remark = "the log is compacted, and this client would omit its retained files; use Quorate 0.6.0 or later"
            return self._end_backup(request, conn, remark)
        if problem := retained_problem(manifest, 0 if found is None else found.index):
            return self._end_backup(request, conn, f"{problem}; back up another node, or wait for this one's repair")
        statistics = self._raft.statistics()
        config = self._broker.config
        names = ("first_index", "commit_index", "first_position", "committed_position")
        backup = self._backup
        return _json(
            request,
            {
                "cluster": config.cluster,
                "group": config.broker_name,
                "group_uuid": self._raft.group_uuid,
                "node_id": self._raft.node_id,
                "history": self._history(),
                "segment_bytes": manifest.segment_bytes,
                "base": attrs.asdict(
                    manifest.base, filter=lambda field, value: bool(value) or field.name != "retained_span"
                ),
                "segments": [attrs.asdict(segment) for segment in manifest.segments],
                "retained": [attrs.asdict(info) for info in manifest.retained],
                **{name: getattr(statistics, name) for name in names},
                "checkpoint": None
                if backup is None
                else {"index": backup[0], "nbytes": len(backup[1]), "crc32": crc32(backup[1])},
            },
        )

    def _history(self) -> dict[str, Any]:
        """Return what tells this log from others, with the fields of `quorate.cli.backup_history.History`."""
        state, raft = self._broker.state, self._raft
        epochs, versions = state.tables.reset_ids.epochs, (state.topics.data_version, state.groups.data_version)
        stamps = [version_text(each) for each in versions if each.counter]
        stamps.append(f"{raft.group_uuid} {raft.node_id} {self._broker.stats.boot_ms} {state.runs}")
        # Without the first epoch, nothing shows where logs of the same origin have parted.
        return {"epochs": epochs, "stamps": stamps if len(epochs) < EPOCHS_MAX else []}

    def backup_chunk(self, request: Command, conn: Client) -> bytes | None:
        """Handle RAFT_BACKUP_CHUNK: return a part of a committed segment, a retained file or the checkpoint."""
        body = decode_strict_request(request.body, BackupChunkBody)
        if not 0 < body.nbytes <= CHUNK_BYTES_MAX or body.offset < 0:
            remark = f"a chunk has 1 to {CHUNK_BYTES_MAX} bytes, from an offset of 0 or more"
            return _reject(request, remark, ResponseCode.INVALID_PARAMETER)
        if (body.position, body.checkpoint_index, body.retained_id).count(None) != 2:
            remark = "a chunk needs exactly one of position (log), checkpoint_index and retained_id"
            return _reject(request, remark, ResponseCode.INVALID_PARAMETER)
        if body.position is not None:
            return self._in_job(self._log_chunk, request, conn, (body.position, body.nbytes))
        if body.retained_id is not None:
            return self._in_job(self._retained_chunk, request, conn, (body.retained_id, body.offset, body.nbytes))
        if self._backup is None or self._backup[0] != body.checkpoint_index:
            return _reject(
                request, f"checkpoint {body.checkpoint_index} is no longer available: request the manifest again"
            )
        self._backup_at = self._clock.monotonic()
        return _chunk(request, self._backup[1][body.offset : body.offset + body.nbytes])

    def _hold(self, conn: Client, position: int, seconds: float = BACKUP_LEASE_S) -> None:
        """Postpone the deletion and compaction of the files from `position` on, because a backup is copying them."""
        self._raft.hold_segments(f"backup to {conn.peer_text}", position, seconds)

    def _end_backup(self, request: Command, conn: Client, remark: str, code: int = ResponseCode.SYSTEM_ERROR) -> bytes:
        """Reject a request, and end the backup's lease, which would delay compaction."""
        self._hold(conn, self._raft.first_position, 0.0)
        return _reject(request, remark, code)

    async def _retained_chunk(self, request: Command, conn: Client, where: tuple[int, int, int]) -> bytes:
        self._hold(conn, self._raft.first_position)
        data = await self._raft.read_retained_file(*where)
        if data is None:
            return self._end_backup(request, conn, f"the retained file {where[0]:016x} is damaged or gone")
        return _chunk(request, data)

    async def _log_chunk(self, request: Command, conn: Client, where: tuple[int, int]) -> bytes:
        self._hold(conn, where[0])
        data = await self._raft.read_cold(*where)
        if data is None:
            return _reject(request, f"{where[1]} bytes at {where[0]} are not committed in one segment of the log")
        return _chunk(request, data)

    def _forget_abandoned_backup(self) -> None:
        if self._backup is not None and self._clock.monotonic() - self._backup_at > BACKUP_IDLE_S:
            self._backup = None

    def _in_job(self, job: Any, request: Command, conn: Client, what: Any) -> bytes | None:
        if start_job(self._broker.jobs, job, request, conn, what):
            return None
        return _reject(request, "[OVERLOAD]too many requests of this kind are in flight", ResponseCode.SYSTEM_BUSY)


def description(broker: BrokerContext, *, is_brief: bool = False) -> dict[str, Any]:
    """Return the response body of RAFT_DESCRIBE: this node's view of its Raft group.

    A brief description has no counters, histograms or settings, which take most of the time to encode.
    """
    raft = broker.raft
    statistics = raft.statistics()
    left_out = ("counters", "histograms") if is_brief else ()
    return {
        "cluster": broker.config.cluster,
        "group": broker.config.broker_name,
        "group_uuid": raft.group_uuid,
        "address": broker.address,
        "vip_port": broker.settings.vip_port,
        "wall_ms": broker.env.clock.wall_ms(),
        "open_files_max": open_files_max(),
        "leader_address": broker.address
        if statistics.leader_id == statistics.node_id
        else broker.registration.master_address,
        **attrs.asdict(statistics, filter=lambda field, _: field.name not in left_out, value_serializer=_plain),
        "draining": broker.state.topics.is_draining,
        "other_groups": sorted(broker.state.tables.raft_groups.names),
        "missing_groups": sorted(broker.subscriptions.raft_groups.missing & broker.state.tables.raft_groups.names),
        "held_by": held_by(broker),
        "largest_topics": largest_topics(broker, statistics),
        "tables": broker.state.statistics(),
        "delivered_messages": broker.stats.transferred.total,
        "acknowledged_copies": broker.sends.acknowledged_copies,
        "changed_properties": sorted(broker.settings.overrides),
        **({} if is_brief else {"settings": _settings(broker)}),
    }


def _settings(broker: BrokerContext) -> dict[str, Any]:
    """Return this node's current settings, including changes made with mqadmin. The keys are those of cluster.toml."""
    config = broker.config
    return {
        **values_of(config.group, LogSettings),
        "priorities": config.group.priorities,
        **values_of(config, StartupSettings),
        **values_of(broker.settings, ChangeableSettings),
        "address": config.group_address,
    }


def _plain(_instance: Any, _field: Any, value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value)
    return value.name.lower() if hasattr(value, "name") and hasattr(value, "value") else value


def _change_of(body: ChangeMembersBody) -> Change | str:
    """Return the requested membership change, or an error message if the request is invalid."""
    if not body.node:
        return "node must name a node"
    match body.action:
        case "add_learner":
            host, port = split_address(body.address)
            if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
                return f"address must be host:port, not {body.address!r}"
            return AddLearner(body.node, (host, int(port)))
        case "promote":
            return Promote(body.node)
        case "remove":
            return Remove(body.node)
    return f"action must be add_learner, promote or remove, not {body.action!r}"


def _json(request: Command, body: dict[str, Any]) -> bytes:
    return encode_response(request, ResponseCode.SUCCESS, body=msgspec.json.encode(body))


def _chunk(request: Command, data: bytes) -> bytes:
    return encode_response(request, ResponseCode.SUCCESS, {"crc32": crc32(data)}, body=data)


def _reject(request: Command, remark: str, code: int = ResponseCode.SYSTEM_ERROR) -> bytes:
    return encode_response(request, code, remark=remark)
