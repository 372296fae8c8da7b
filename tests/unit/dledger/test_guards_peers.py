"""Guards of connections, fetches, repair and installation that no other test names. Each was found by removing it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio

from dledger.config import GroupConfig
from dledger.core.messages import AppendReply
from dledger.errors import CoreStopped, LedgerError
from dledger.limits import Shortage
from dledger.recovery.fetch import FetchClient, LogSource
from dledger.recovery.install import FetchedLog, Installer, _Failed, adds_to
from dledger.recovery.repair import INSTALL_AFTER_SECONDS, RepairOutcome, RepairPhase, _Found
from dledger.store.base import BaseRecord
from dledger.store.checkpoint import Checkpoint, pack_checkpoint
from dledger.store.faults import FaultyRange
from dledger.store.format import Format
from dledger.store.incoming import decode_manifest
from dledger.store.log_store import LogStore
from dledger.store.manifest import Manifest, SegmentInfo
from dledger.store.meta import Meta
from dledger.store.walk import LastEntry
from dledger.transport.peers import Link, Peers, Refused
from dledger.transport.wire import (
    KIND_HELLO,
    KIND_PONG,
    KIND_PROOF,
    KIND_WELCOME,
    MESSAGE_BYTES_MAX,
    PROTOCOL_VERSION,
    Fetch,
    FetchKind,
    FetchStatus,
    Hello,
    MessageReader,
    WireError,
    decode_hello,
    encode,
    encode_raft,
    hello_fields,
    prove,
)
from quorate.runtime.logs import get_logger
from tests.support.dledger.driver import cluster
from tests.support.dledger.peers import Narrow, Recorder, connected, members
from tests.support.dledger.repair_phase import ENTRIES, FAULT, FakePeers, a_phase
from tests.support.dledger.store_kit import SEGMENT, opened, other_than, write_log
from tests.support.env import test_env, wait_until

PEERS = dict.fromkeys(("n0", "n1", "n2"), ("127.0.0.1", 1))


def a_config(**settings: Any) -> GroupConfig:
    wanted: dict[str, Any] = {"cluster": "c", "group": "g", "node_id": "n0", "peers": PEERS, "data_dir": "/nowhere"}
    return GroupConfig(**{**wanted, **settings})


# Handshakes


class Rogue:
    """The other end of a dialled connection. It answers a hello in any way it likes."""

    peer = ("127.0.0.1", 9)

    def __init__(self, node_id: str, secret: bytes | None) -> None:
        self.node_id, self.secret = node_id, secret
        self.reader = MessageReader()
        self.kinds: list[int] = []
        self.answers: list[bytes] = []

    async def send_parts(self, parts: Any) -> None:
        await trio.lowlevel.checkpoint()
        for received in self.reader.feed(b"".join(bytes(part) for part in parts)):
            self.kinds.append(received.kind)
            if len(self.kinds) == 1:
                hello = decode_hello(received)
                ours = Hello(
                    1,
                    hello.cluster,
                    hello.cluster_uuid,
                    hello.group,
                    hello.group_uuid,
                    self.node_id,
                    hello.node_id,
                    "boot",
                    hello.segment_bytes,
                    bytes(16),
                    2,
                )
                proof = prove(self.secret, b"accept", hello, ours, 2)
                self.answers.append(b"".join(map(bytes, encode(KIND_WELCOME, (hello_fields(ours), proof)))))

    async def receive_some(self, _max_bytes: int = 0) -> bytes:
        await trio.lowlevel.checkpoint()
        return self.answers.pop(0) if self.answers else b""

    def abort(self) -> None:
        return


def peers_of(config: GroupConfig) -> Peers:
    identity = Format(
        cluster=config.cluster,
        cluster_uuid=config.effective_cluster_uuid,
        group=config.group,
        group_uuid=config.group_uuid,
        node_id=config.node_id,
        segment_bytes=config.segment_bytes,
    )
    seen = Recorder()
    return Peers(test_env(), config, identity, seen, seen)  # type: ignore[arg-type]


async def test_the_dialled_peer_must_prove_the_secret() -> None:
    peers = peers_of(a_config(secret=b"ours"))
    rogue = Rogue("n1", b"guessed")
    with pytest.raises(Refused, match="does not know our secret"):
        await peers._introduce("n1", cast(Any, rogue))
    assert KIND_PROOF not in rogue.kinds, "and gets no proof of ours to use elsewhere"


async def test_the_dialled_peer_must_have_the_expected_id() -> None:
    peers = peers_of(a_config())
    with pytest.raises(Refused, match="'n2' responds where 'n1' should be"):
        await peers._introduce("n1", cast(Any, Rogue("n2", None)))


async def test_a_strangers_message_is_small() -> None:
    peers = peers_of(a_config())
    rogue = Rogue("n1", None)
    rogue.answers.append((5000).to_bytes(4, "little"))
    with pytest.raises(WireError, match="a message of 5000 bytes"):
        await peers._admit(cast(Any, rogue))


class Answering(Rogue):
    """It ends the handshake, and answers what it was asked on the connection before."""

    answer = AppendReply(1, 5, True, 9, 9)

    async def send_parts(self, parts: Any) -> None:
        await super().send_parts(parts)
        if self.kinds[-1] == KIND_PROOF:
            self.answers.append(b"".join(map(bytes, [*encode(KIND_PONG, ()), *encode_raft(self.answer, 2)])))


async def test_a_response_may_come_together_with_the_end_of_the_handshake() -> None:
    """A follower that still writes what its leader had sent answers as soon as the new connection stands."""
    peers = peers_of(a_config())
    link = await peers._introduce("n1", cast(Any, Answering("n1", None)))
    await peers._serve(link)
    assert cast(Any, peers._events).messages == [("n1", Answering.answer)]


@pytest.mark.parametrize("error", [WireError, trio.BrokenResourceError])
async def test_a_failed_iteration_is_not_taken_for_a_broken_connection(error: type[Exception]) -> None:
    def fail() -> None:
        raise error("in the turn")

    peers = peers_of(a_config())
    cast(Any, peers._events).iterate_now = fail
    link = await peers._introduce("n1", cast(Any, Answering("n1", None)))
    with pytest.RaisesGroup(CoreStopped):
        await peers._serve(link)


class Caller(Rogue):
    """The dialling end of a connection. It says hello, and answers the welcome with an invented proof."""

    def __init__(self, hello: Hello, proof: bytes = bytes(32)) -> None:
        super().__init__("n1", None)
        self.proof = proof
        self.answers.append(b"".join(map(bytes, encode(KIND_HELLO, hello_fields(hello)))))

    async def send_parts(self, parts: Any) -> None:
        await trio.lowlevel.checkpoint()
        for received in self.reader.feed(b"".join(bytes(part) for part in parts)):
            self.kinds.append(received.kind)
            if received.kind == KIND_WELCOME:
                self.answers.append(b"".join(map(bytes, encode(KIND_PROOF, (self.proof,)))))


async def test_a_caller_must_prove_the_secret() -> None:
    peers = peers_of(a_config(secret=b"ours"))
    hello = peers_of(a_config(node_id="n1", secret=b"guessed"))._hello("n0")
    caller = Caller(hello)
    with pytest.raises(Refused, match="does not know our secret"):
        await peers._admit(cast(Any, caller))
    assert KIND_PONG not in caller.kinds


async def test_a_caller_must_be_another_node() -> None:
    peers = peers_of(a_config())
    hello = msgspec.structs.replace(peers_of(a_config(node_id="n1"))._hello("n0"), node_id="n0")
    with pytest.raises(Refused, match="is not another member"):
        await peers._admit(cast(Any, Caller(hello)))


async def test_a_node_of_the_group_may_call_even_if_the_log_does_not_list_it() -> None:
    """If a leader joined after the last entry of this log, only the leader itself can say so."""
    peers = peers_of(a_config())
    hello = msgspec.structs.replace(peers_of(a_config(node_id="n1"))._hello("n0"), node_id="n9")
    link = await peers._admit(cast(Any, Caller(hello, proof=b"")))
    assert link.peer == "n9"


async def test_a_caller_that_is_no_member_does_not_hold_back_what_its_version_does_not_know() -> None:
    peers = peers_of(a_config())
    stream = cast(Any, SimpleNamespace())
    peers._accepted["n9"] = Link("n9", stream, MessageReader(), 0.0, 1)
    assert peers.oldest_version == PROTOCOL_VERSION
    peers._accepted["n1"] = Link("n1", stream, MessageReader(), 0.0, 1)
    assert peers.oldest_version == 1


def test_a_proof_covers_the_newest_versions_that_both_told() -> None:
    """Otherwise somebody in between could make two newer nodes use an older version."""
    one = Hello(1, "c", "cu", "g", "gu", "n0", "n1", "b", 8192, bytes(16), 2)
    other = Hello(1, "c", "cu", "g", "gu", "n1", "n0", "b", 8192, bytes(16), 2)
    talked_down = msgspec.structs.replace(one, version_max=1)
    assert prove(b"s", b"dial", one, other, 2) != prove(b"s", b"dial", talked_down, other, 2)
    assert prove(b"s", b"dial", one, other, 1) == prove(b"s", b"dial", talked_down, other, 1)


async def test_a_peer_of_version_1_is_asked_no_fetches() -> None:
    stream = Narrow()
    link = Link("n1", stream, MessageReader(MESSAGE_BYTES_MAX), 0.0, 1)  # type: ignore[arg-type]
    assert not link.send_fetch(Fetch(1, FetchKind.MANIFEST)) and not link._has_backlog
    assert not link.send_trim_wanted(Shortage(1, 2), 7) and not link._has_backlog


async def test_a_removed_peers_connections_are_closed(tmp_path: Path) -> None:
    async with members(tmp_path) as found:
        await connected(found)
        one = found[0]
        one.peers.set_members({"n0": one.listener.address})
        await wait_until(lambda: not one.peers.is_connected("n1"), limit=2, what="our connection to be closed")
        await wait_until(lambda: not one.peers._accepted, limit=2, what="its connection to be closed")


# What is given to peers


@asynccontextmanager
async def source(
    folder: Path, *, committed: int = 30, is_sure: bool = True, faults: tuple[FaultyRange, ...] = ()
) -> AsyncIterator[LogSource]:
    await write_log(folder, ENTRIES)
    env = test_env(folder)
    store, _ = await opened(env, folder)
    yield LogSource(
        env, str(folder), SEGMENT, store, committed=lambda: committed, is_sure=lambda: is_sure, faults=faults
    )
    store.abandon()


async def test_a_recovering_peer_gives_no_definite_no(tmp_path: Path) -> None:
    beyond = Fetch(1, FetchKind.ENTRIES, 31, 33, ENTRIES[-1].head_crc)
    other = Fetch(2, FetchKind.ENTRIES, 5, 6, ENTRIES[3].head_crc ^ 1)
    async with source(tmp_path / "sure") as sure:
        assert (await sure.respond("n1", beyond)).status is FetchStatus.ABSENT
        assert (await sure.respond("n1", other)).status is FetchStatus.ABSENT
        assert (await sure.respond("n1", msgspec.structs.replace(other, number=ENTRIES[3].head_crc))).is_ok
    async with source(tmp_path / "unsure", is_sure=False) as unsure:
        assert (await unsure.respond("n1", beyond)).status is FetchStatus.UNSURE
        assert (await unsure.respond("n1", other)).status is FetchStatus.UNSURE


async def test_nothing_of_a_damaged_range_is_given(tmp_path: Path) -> None:
    fault = FaultyRange(5, 7, ENTRIES[3].end, ENTRIES[7].position, ENTRIES[3].head_crc, ENTRIES[6].head_crc, "a test")
    async with source(tmp_path, faults=(fault,)) as damaged:
        within = await damaged.respond("n1", Fetch(1, FetchKind.ENTRIES, 6, 9, ENTRIES[4].head_crc))
        assert within.status is FetchStatus.DAMAGED
        before = await damaged.respond("n1", Fetch(2, FetchKind.ENTRIES, 3, 9, ENTRIES[1].head_crc))
        assert before.data == ENTRIES[2].frame + ENTRIES[3].frame
        assert (await damaged.respond("n1", Fetch(3, FetchKind.MANIFEST))).status is FetchStatus.DAMAGED


async def test_another_entry_before_damage_is_no_definite_no(tmp_path: Path) -> None:
    """That entry may be from an older copy, and the requested entries may be what this node had."""
    fault = FaultyRange(5, 7, ENTRIES[3].end, ENTRIES[7].position, ENTRIES[3].head_crc, ENTRIES[6].head_crc, "a test")
    async with source(tmp_path, faults=(fault,)) as damaged:
        before = await damaged.respond("n1", Fetch(1, FetchKind.ENTRIES, 3, 4, ENTRIES[1].head_crc ^ 1))
        behind = await damaged.respond("n1", Fetch(2, FetchKind.ENTRIES, 9, 9, ENTRIES[7].head_crc ^ 1))
        assert (before.status, behind.status) == (FetchStatus.UNSURE, FetchStatus.ABSENT)


async def test_only_committed_segments_are_offered(tmp_path: Path) -> None:
    async with source(tmp_path, committed=4) as few:
        answer = await few.respond("n1", Fetch(1, FetchKind.MANIFEST))
        assert [info.last_index for info in decode_manifest(answer.data).segments] == [4]
        beyond = Fetch(2, FetchKind.CHUNK, 0, 0, ENTRIES[4].end)
        assert (await few.respond("n1", beyond)).status is FetchStatus.BUSY
    async with source(tmp_path / "none", committed=0) as none:
        assert (await none.respond("n1", Fetch(1, FetchKind.MANIFEST))).status is FetchStatus.BUSY


# Repair


async def test_a_peers_entries_continue_what_is_there() -> None:
    wrong = other_than(ENTRIES[4])
    for given in ([wrong, ENTRIES[5]], ENTRIES[5:6], [ENTRIES[4], ENTRIES[4]]):
        found = await a_phase(FakePeers(n1=given))._query_peers(FAULT)
        assert found.supplier is None and "does not follow" in found.others["n1"]
    found = await a_phase(FakePeers(n1=[wrong, ENTRIES[5]], n2=ENTRIES[4:6]))._query_peers(FAULT)
    assert found.supplier == "n2" and found.entries == ENTRIES[4:6]


async def test_a_peers_entries_lead_to_the_intact_one_behind() -> None:
    """The chain is whole, but it is another one. That is a definite no."""
    found = await a_phase(FakePeers(n1=[ENTRIES[4], other_than(ENTRIES[5])]))._query_peers(FAULT)
    assert found.supplier is None and sorted(found.absent) == ["n1"]


async def test_a_peer_that_sends_more_than_was_asked_for_says_nothing_about_the_range() -> None:
    """Least of all that it has other entries there."""
    found = await a_phase(FakePeers(n1=ENTRIES[4:8], n2=b"garbage"))._query_peers(FAULT)
    assert found.supplier is None and not found.absent
    assert "not requested" in found.others["n1"] and "damaged entry" in found.others["n2"]


async def test_a_peer_of_version_1_is_named_as_no_help() -> None:
    client = FakePeers()
    client.old = ["n2"]
    phase = a_phase(client)
    await phase._round()
    assert "n2 runs a version that supplies nothing" in phase.waits_for


@pytest.mark.parametrize(
    ("clean", "mark", "last_written", "is_bounded"),
    [
        (True, 6, None, True),
        (True, 7, None, False),
        (False, 6, None, False),
        (False, 6, 6, True),
        (True, 6, 7, False),
    ],
)
def test_the_end_of_acknowledged_entries_is_known_after_a_clean_stop_or_within_the_run(
    clean: bool, mark: int, last_written: int | None, is_bounded: bool
) -> None:
    phase = a_phase(FakePeers())
    phase._meta = cast(Any, SimpleNamespace(saved=Meta(clean=clean, durable_index=mark)))
    phase._last_written = LastEntry(last_written) if last_written is not None else None
    assert phase._ends_with_what_was_acknowledged(FAULT) is is_bounded


async def test_a_log_is_replaced_only_when_no_other_peer_may_have_the_entries() -> None:
    """The peer that has trimmed them was reached a moment before the peer that has them, whether it is one entry or the
    whole log."""
    client = FakePeers(n1=FetchStatus.GONE)
    phase = a_phase(client)
    assert await phase._round() is None
    client.given["n2"] = FetchStatus.ABSENT
    assert await phase._round() is RepairOutcome.INSTALL, "nobody has them"
    assert (await a_phase(FakePeers(n1=FetchStatus.GONE)).run()) is RepairOutcome.INSTALL, "nor does it wait for ever"
    assert trio.current_time() > INSTALL_AFTER_SECONDS


async def test_accepting_the_loss_ends_the_wait_for_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer that has trimmed the entries may be unable to supply segments with them."""
    cuts: list[FaultyRange] = []

    async def cut(self: RepairPhase, fault: FaultyRange, found: _Found, text: str) -> None:
        await trio.lowlevel.checkpoint()
        cuts.append(fault)

    monkeypatch.setattr(RepairPhase, "_truncate", cut)
    phase = a_phase(FakePeers(n1=FetchStatus.GONE))
    assert await phase.run() is RepairOutcome.INSTALL and not cuts
    phase.accept_loss()
    assert await phase.run() is RepairOutcome.REOPEN and cuts == [FAULT]


async def test_accepting_the_loss_does_not_truncate_entries_that_the_tables_need(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The operator speaks before the first round, when nothing is known yet."""
    monkeypatch.setattr("dledger.recovery.repair.read_checkpoint", lambda files, folder, up_to: None)
    phase = a_phase(FakePeers(n1=FetchStatus.DAMAGED))
    phase._first_index = 3
    phase.accept_loss()
    assert await phase._round() is None
    with pytest.raises(LedgerError, match="entries from 5 on cannot be dropped: the log begins at entry 3"):
        phase.accept_loss()


@pytest.mark.parametrize(
    ("voters", "absent", "given_up"),
    [
        (("n0", "n1", "n2"), ("n1",), False),
        (("n0", "n1", "n2"), ("n1", "n2"), True),
        (("n0", "n1", "n2"), ("n0", "n1"), False),
        (("n0", "n1", "n2", "n3", "n4"), ("n1", "n2"), False),
        (("n0", "n1", "n2", "n3", "n4"), ("n1", "n2", "n3"), True),
        (("n0", "n1", "n2"), ("n1", "n8", "n9"), False),
        (("n0",), (), False),
        ((), ("n1", "n2"), False),
    ],
)
async def test_only_what_no_quorum_can_have_is_given_up(
    voters: tuple[str, ...], absent: tuple[str, ...], given_up: bool
) -> None:
    found = _Found(absent=dict.fromkeys(absent, "never had it"))
    assert a_phase(FakePeers(), voters)._was_never_committed(found) is given_up


async def test_a_silent_peer_is_no_definite_no() -> None:
    found = await a_phase(FakePeers(n1=FetchStatus.UNSURE, n2=FetchStatus.BUSY))._query_peers(FAULT)
    assert not found.absent and sorted(found.others) == ["n1", "n2"]


async def test_a_node_is_marked_recovering_before_it_truncates_a_damaged_tail(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A crash in between must not leave a node that votes without what it acknowledged."""
    done: list[str] = []

    async def save_recovering(recovering: bool) -> None:
        await trio.lowlevel.checkpoint()
        done.append(f"recovering {recovering}")

    async def drop(*_: object) -> None:
        await trio.lowlevel.checkpoint()
        done.append("cut")

    monkeypatch.setattr("dledger.recovery.repair.drop_open_fault", drop)
    phase = a_phase(FakePeers())
    phase._meta = cast(Any, SimpleNamespace(save_recovering=save_recovering))
    await phase._truncate(FAULT, _Found(absent={"n1": "never had it"}), "cut")
    assert done == ["recovering True", "cut"]


# Installation


def pulled(covers: int, last: int = 20, base: int = 5) -> FetchedLog:
    info = SegmentInfo(SEGMENT, base + 1, last, 2 * SEGMENT, 77)
    manifest = Manifest(BaseRecord(base, 1, 1, SEGMENT), SEGMENT, (info,))
    return FetchedLog(manifest, pack_checkpoint(Checkpoint(covers, b"tables")) if covers else None)


def an_installer(own: Any = None) -> Installer:
    client = cast(FetchClient, FakePeers())
    return Installer(test_env(), "/nowhere", SEGMENT, client, get_logger("test"), cast(LogStore, own))


def test_segments_are_pulled_only_where_they_bring_the_node_far_enough() -> None:
    assert an_installer()._validate_offer(pulled(10), 20) == pulled(10)
    with pytest.raises(_Failed, match="ends at entry 20, 21 are needed"):
        an_installer()._validate_offer(pulled(10), 21)


@pytest.mark.parametrize("covers", [0, 4, 21])
def test_scenario_25_tables_with_a_gap_to_the_segments_are_not_taken(covers: int) -> None:
    with pytest.raises(_Failed, match="its checkpoint covers"):
        an_installer()._validate_offer(pulled(covers), 20)


class Own:
    """This node's log, with the same checksum at each entry."""

    first_index, first_position = 1, 0

    def __init__(self, crc: int, last_index: int = 30) -> None:
        self.crc, self.last_index, self.written_index = crc, last_index, last_index

    def head_crc_at(self, index: int) -> int:
        return self.crc


def test_only_segments_that_end_alike_are_taken_from_the_own_log() -> None:
    manifest = pulled(10).manifest
    assert an_installer(Own(77))._common(manifest) == {SEGMENT}
    assert an_installer(Own(78))._common(manifest) == frozenset()


def test_scenario_25_segments_that_the_log_holds_already_are_not_installed() -> None:
    """camunda#4900: entries after them may have been acknowledged, unless the log already differs before."""
    manifest = pulled(10).manifest
    assert not adds_to(cast(LogStore, Own(77, 21)), manifest)
    assert not adds_to(cast(LogStore, Own(77, 20)), manifest)
    assert adds_to(cast(LogStore, Own(78, 21)), manifest)
    assert adds_to(cast(LogStore, Own(77, 19)), manifest)


# Reading


async def test_nothing_behind_what_is_applied_is_readable(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as toy:
        offset = await toy.put(b"shown")
        group = (await toy.leader()).running
        end = group.committed_position
        assert bytes(group.read(offset, 5) or b"") == b"shown" and await group.read_cold(offset, 5) == b"shown"
        assert group.read(end - 4, 4) is not None
        assert group.read(end - 4, 5) is None
        assert group.read_cached(end - 4, 5) is None
        assert await group.read_cold(end - 4, 5) is None
        parts = [(offset, 2), (offset + 2, 3)]
        assert group.read_parts(parts, 5) == await group.read_cold_parts(parts) == b"shown"
        view, base = group.view(offset, 5, can_verify=True) or (memoryview(b""), 0)
        assert view[offset - base :][:5] == b"shown"
        behind = [(offset, 2), (end - 4, 5)]
        assert group.read_parts(behind, 7) is await group.read_cold_parts(behind) is None
        assert group.view(end - 4, 5, can_verify=True) is None
