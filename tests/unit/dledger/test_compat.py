"""Released formats stay usable: data directories of format 1, and peers of protocols 1 to 8 (tests/formats)."""

from __future__ import annotations

import hashlib
import hmac
from collections import Counter
from pathlib import Path
from typing import Any

import cbor2
import pytest
import trio

from dledger.config import GroupConfig
from dledger.core.messages import Append, AppendReply, SegmentsOffer
from dledger.core.types import Buffer, EntryType
from dledger.errors import LedgerError
from dledger.group import AddLearner
from dledger.limits import Shortage
from dledger.store.checkpoint import read_checkpoint
from dledger.store.format import Format, read_format
from dledger.store.log_store import LogStore
from dledger.store.meta import MetaFile
from dledger.transport import wire
from dledger.transport.peers import Peers
from dledger.transport.wire import (
    KIND_HELLO,
    KIND_PONG,
    KIND_PROOF,
    KIND_WELCOME,
    MESSAGE_BYTES_MAX,
    PROTOCOL_VERSION,
    Hello,
    MessageReader,
    Received,
    decode_hello,
    decode_raft,
    encode,
    encode_raft,
    hello_fields,
    prove,
)
from quorate.runtime.env import Env, Stream
from tests.support.dledger.peers import Recorder
from tests.support.dledger.released import FOLDERS, served, trace, unpacked
from tests.support.dledger.toy import ToyMachine, toy_cluster
from tests.support.env import test_env, wait_until

KIND_OF_TOMORROW = 30


def digests(store: LogStore) -> list[list[Any]]:
    found = []
    index = store.first_index
    while index <= store.last_index:
        for entry in store.entries(index, 100_000):
            digest = hashlib.sha256(entry.frame).hexdigest()
            found.append([entry.index, entry.term, entry.position, int(entry.type), entry.count, digest])
            index += 1
    return found


@pytest.mark.parametrize("name", FOLDERS)
async def test_folder_of_format_1_opens_with_every_entry(tmp_path: Path, name: str) -> None:
    folder, recorded = unpacked(name, tmp_path)
    env = test_env(tmp_path)
    identity = read_format(env.files, str(folder))
    assert identity is not None and identity.node_id == recorded["node_id"]
    for _ in range(2):  # the second time it may have been upgraded
        meta = MetaFile.open(env.files, str(folder), identity)
        assert meta.saved.term == 2 and not meta.saved.recovering and meta.saved.clean == (name == "folder-stopped")
        store, recovered = await LogStore.open(env, str(folder), identity.segment_bytes, meta)
        assert not recovered.faults and recovered.bytes_cut == 0
        assert digests(store) == recorded["entries"]
        checkpoint = read_checkpoint(env.files, str(folder))
        assert checkpoint is not None and 0 < checkpoint.index <= store.last_index and not checkpoint.config
        assert int.from_bytes(checkpoint.blob[:8], "big") == checkpoint.index
        store.abandon()
        meta.close()


@pytest.mark.parametrize("name", FOLDERS)
async def test_folder_of_format_1_is_served(tmp_path: Path, name: str) -> None:
    """Its checkpoint is loaded and the log after it replayed. Then it takes part, and stops in order."""
    folder, recorded = unpacked(name, tmp_path)
    env = test_env(tmp_path)
    machine = ToyMachine()
    group = await served(env, folder, recorded, machine)
    async with trio.open_nursery() as nursery:
        await nursery.start(group.run)
        records = machine.applied + machine.pending
        assert machine.restored[0] is not None and len(records) == recorded["records"]
        assert hashlib.sha256(b"".join(records)).hexdigest() == recorded["applied_sha256"]
        assert group.statistics().last_index == recorded["entries"][-1][0]
        await group.stop_gracefully()


def said_again(received: Received, version: int) -> tuple[str, list[Buffer]]:
    """The kind of a message, and its bytes as this version writes them from what it has read."""
    match received.kind:
        case wire.KIND_PING | wire.KIND_PONG:
            return "ping", encode(received.kind, received.fields if version >= 6 else (), received.raw)
        case wire.KIND_APP:
            return "app", encode(wire.KIND_APP, (), received.raw)
        case wire.KIND_FETCH:
            return "Fetch", wire.encode_fetch(wire.decode_fetch(received))
        case wire.KIND_FETCHED:
            return "Fetched", wire.encode_fetched(wire.decode_fetched(received), received.raw)
        case wire.KIND_TRIM_WANTED:
            return "trim", wire.encode_trim_wanted(wire.decode_trim_wanted(received))
    message = decode_raft(received)
    return type(message).__name__, encode_raft(message, version)


@pytest.mark.parametrize("version", [1, 2, 3, 4, 5, 6, 7, 8])
def test_traces_of_earlier_protocols_are_understood_and_spoken_to_the_byte(version: int) -> None:
    secret, connections = trace(version)
    seen: Counter[str] = Counter()
    for dialled, accepted in connections:
        from_dialler = MessageReader(MESSAGE_BYTES_MAX).feed(dialled)
        from_acceptor = MessageReader(MESSAGE_BYTES_MAX).feed(accepted)
        hello, proof = decode_hello(from_dialler[0]), from_dialler[1]
        welcome = decode_hello(Received(KIND_WELCOME, from_acceptor[0].fields[0], memoryview(b"")))
        assert (hello.version, hello.version_max, welcome.version_max) == (1, version, version)
        proofs = [prove(secret, role, hello, welcome, version) for role in (b"dial", b"accept")]
        said = {
            "dialler": [*encode(KIND_HELLO, hello_fields(hello, version)), *encode(KIND_PROOF, proofs[:1], proof.raw)],
            "acceptor": encode(KIND_WELCOME, (hello_fields(welcome, version), proofs[1])),
        }
        assert proof.kind == KIND_PROOF
        for side, messages, stream in (
            ("dialler", from_dialler[2:], dialled),
            ("acceptor", from_acceptor[1:], accepted),
        ):
            parts = said[side]
            for received in messages:
                name, again_said = said_again(received, version)
                seen[name] += 1
                parts.extend(again_said)
            again = b"".join(bytes(part) for part in parts)
            # The last message of a killed node may have been cut off.
            assert stream.startswith(again) and len(stream) - len(again) < 100_000
    print(dict(seen))
    kinds = ["PreVote", "PreVoteReply", "Vote", "VoteReply", "Append", "AppendReply", "TimeoutNow", "app", "ping"]
    if version > 1:
        kinds += ["SegmentsOffer", "Fetch", "Fetched", "trim"]
    assert all(seen[kind] for kind in kinds), seen
    assert seen["Append"] > 50


def test_messages_unknown_to_version_1_are_translated_or_omitted() -> None:
    reply = AppendReply(3, 4, True, 5, 5, 0, 0, disk_ok=False)
    (received,) = MessageReader(MESSAGE_BYTES_MAX).feed(b"".join(encode_raft(reply, 1)))
    assert received.fields == [3, 4, True, 5, 5, 0, 0]
    assert decode_raft(received) == AppendReply(3, 4, True, 5, 5, 0, 0, disk_ok=True)
    (received,) = MessageReader(MESSAGE_BYTES_MAX).feed(b"".join(encode_raft(reply, 2)))
    assert decode_raft(received) == reply
    for first_index in (1, 2, 900):
        (received,) = MessageReader(MESSAGE_BYTES_MAX).feed(
            b"".join(encode_raft(SegmentsOffer(3, 4, first_index, 7), 1))
        )
        heartbeat = decode_raft(received)
        # No entry has term 0, so the predecessor never matches and never looks like damage.
        assert isinstance(heartbeat, Append) and not heartbeat.entries
        assert heartbeat.prev_index >= 1 and heartbeat.prev_term == 0
        assert (heartbeat.term, heartbeat.seq, heartbeat.commit) == (3, 4, 7)


class NodeOf1:
    """The handshake and framing of protocol 1, written independently, for one connection."""

    def __init__(self, stream: Stream, secret: bytes) -> None:
        self.stream = stream
        self.secret = secret
        self.reader = MessageReader(MESSAGE_BYTES_MAX)
        self.arrived: list[Received] = []

    async def receive(self) -> Received:
        with trio.fail_after(3):
            while not self.arrived:
                data = await self.stream.receive_some()
                assert data, "closed"
                self.arrived.extend(self.reader.feed(data))
        return self.arrived.pop(0)

    @staticmethod
    def fields(node: str, to: str) -> list[Any]:
        return [1, "released", "c" * 32, "g0", "g" * 32, node, to, "boot", 65_536, bytes(16)]

    def hmac(self, role: bytes, hello: list[Any], welcome: list[Any]) -> bytes:
        return hmac.new(self.secret, cbor2.dumps([role, hello[:10], welcome[:10]]), hashlib.sha256).digest()

    async def dial(self, node: str, to: str) -> None:
        hello = self.fields(node, to)
        await self.stream.send_parts(encode(KIND_HELLO, hello))
        answer = await self.receive()
        assert answer.kind == KIND_WELCOME and len(answer.fields) == 2
        welcome, shown = answer.fields
        assert welcome[0] == 1, "all that version 1 takes"
        assert shown == self.hmac(b"accept", hello, welcome)
        await self.stream.send_parts(encode(KIND_PROOF, (self.hmac(b"dial", hello, welcome),)))
        assert (await self.receive()).kind == KIND_PONG

    async def accept(self, node: str) -> None:
        first = await self.receive()
        hello = first.fields
        assert first.kind == KIND_HELLO and hello[0] == 1 and hello[6] == node
        welcome = self.fields(node, hello[5])
        await self.stream.send_parts(encode(KIND_WELCOME, (welcome, self.hmac(b"accept", hello, welcome))))
        proof = await self.receive()
        assert proof.kind == KIND_PROOF and proof.fields == [self.hmac(b"dial", hello, welcome)]
        await self.stream.send_parts(encode(KIND_PONG, ()))


async def test_a_node_of_protocol_1_is_met_on_its_terms(env: Env) -> None:
    secret = b"shared"
    ours, theirs = [await env.net.listen("127.0.0.1", 0) for _ in range(2)]
    config = GroupConfig(
        cluster="released",
        cluster_uuid="c" * 32,
        group="g0",
        node_id="n0",
        peers={"n0": ours.address, "n1": theirs.address},
        data_dir="unused",
        secret=secret,
    )
    identity = Format(
        cluster="released",
        cluster_uuid="c" * 32,
        group="g0",
        group_uuid="g" * 32,
        node_id="n0",
        segment_bytes=65_536,
    )
    seen = Recorder()
    peers = Peers(env, config, identity, seen, seen)  # type: ignore[arg-type]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.run, ours)
        accepted = NodeOf1(await theirs.accept(), secret)
        await accepted.accept("n1")
        dialled = NodeOf1(await env.net.dial(*ours.address), secret)
        await dialled.dial("n1", "n0")
        await wait_until(lambda: seen.ups == ["n1"], what="the connection")
        assert peers.oldest_version == 1 and peers.fetchable() == []
        assert (peers.older_members(1), peers.older_members(2)) == ([], ["n1"])
        peers.send("n1", SegmentsOffer(3, 1, 10, 7))
        received = await accepted.receive()
        assert isinstance(decode_raft(received), Append)
        assert not peers.send_trim_wanted("n1", Shortage(1, 2), 7), "it knows no trims"
        await dialled.stream.send_parts(encode(KIND_OF_TOMORROW, (1, "two"), b"three"))
        await dialled.stream.send_parts(encode_raft(Append(3, 0, 0, 0, 0, 1), 1))
        await wait_until(lambda: seen.messages, what="the heartbeat, behind what is passed over")
        peers.send("n1", AppendReply(3, 1, True, 0, 0))
        assert (await dialled.receive()).fields == [3, 1, True, 0, 0, 0, 0]
        assert not [line for line in seen.lines if line[0] == "peer connection refused"]
        await accepted.stream.aclose()
        await dialled.stream.aclose()
        await wait_until(lambda: peers.oldest_version == PROTOCOL_VERSION, what="the end of both connections")
        assert peers.older_members(2) == ["n1"], "it may come back as it was"
        peers.set_members({"n0": ours.address})
        assert peers.older_members(2) == []
        nursery.cancel_scope.cancel()
    await ours.aclose()
    await theirs.aclose()


def test_hellos_agree_on_the_newest_common_version() -> None:
    from dledger.transport.wire import agree_version

    def hello(oldest: int, newest: int) -> Hello:
        return Hello(oldest, "c", "u", "g", "u", "n0", "n1", "b", 65_536, bytes(16), newest)

    assert agree_version(hello(1, 2), hello(1, 1)) == 1
    assert agree_version(hello(1, 2), hello(1, 3)) == 2
    assert agree_version(hello(2, 3), hello(1, 2)) == 2
    assert agree_version(hello(3, 4), hello(1, 2)) is None
    assert agree_version(hello(1, 2), hello(3, 4)) is None


async def test_nodes_of_both_protocols_form_one_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rolling upgrade: two nodes still speak only version 1, and nobody changes the members meanwhile."""

    def make(env: Any, config: GroupConfig, *args: Any, **settings: Any) -> Peers:
        versions = (1, 2) if config.node_id == "n0" else (1, 1)
        return Peers(env, config, *args, **settings, versions=versions)

    monkeypatch.setattr("dledger.lifecycle.Peers", make)
    async with toy_cluster(tmp_path, secret=b"shared") as toy:
        for number in range(5):
            await toy.put(b"%d" % number)
        leader = await toy.leader()
        if leader.node_id != "n0":
            leader.running.transfer_leadership("n0")
            await wait_until(lambda: toy.nodes["n0"].running.is_ready_leader, what="n0 to lead")
        await toy.put(b"led by the newer one")
        with pytest.raises(LedgerError, match="upgrade it first"):
            await toy.nodes["n0"].running.change_members(AddLearner("n9", ("127.0.0.1", 1)))
        await toy.level()
        assert {toy.segment_bytes(name) for name in toy.nodes} == {toy.segment_bytes("n0")}


def test_entry_types_keep_their_numbers() -> None:
    assert (EntryType.DATA, EntryType.NOOP, EntryType.CONFIG, EntryType.TRIM) == (1, 2, 3, 4)
