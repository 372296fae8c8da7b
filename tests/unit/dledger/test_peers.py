"""Peer connections: the handshake admits the group's nodes and rejects all others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from attrs import evolve

import dledger.transport.peers
from chaos.sim.machines.network import SimStream
from dledger.core.messages import Append, AppendReply, Vote
from dledger.core.types import EntryType, frame_entry
from dledger.transport.wire import KIND_HELLO, encode
from tests.support.dledger.peers import connected, members
from tests.support.env import test_env, wait_until


@pytest.mark.parametrize("secret", [None, b"a shared secret"])
async def test_members_meet_and_messages_keep_their_order(tmp_path: Path, secret: bytes | None) -> None:
    async with members(tmp_path, {"secret": secret}, {"secret": secret}) as found:
        await connected(found)
        assert found[0].seen.ups == ["n1"] and found[1].seen.ups == ["n0"]
        sent = [Append(1, 0, 0, 0, 0, seq) for seq in range(1, 200)]
        for message in sent:
            found[0].peers.send("n1", message)
        await wait_until(lambda: len(found[1].seen.messages) == len(sent), what="all messages")
        assert [message.seq for _, message in found[1].seen.messages] == list(range(1, 200))  # type: ignore[union-attr]
        found[1].peers.send("n0", AppendReply(1, 5, True, 0, 0))
        await wait_until(lambda: found[0].seen.messages, what="the answer")
        assert found[0].seen.messages == [("n1", AppendReply(1, 5, True, 0, 0))]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"cluster": "other"}, "its cluster is"),
        ({"cluster_uuid": "other"}, "its cluster uuid is"),
        ({"group": "other"}, "its group is"),
        ({"secret": b"only one knows"}, "secret"),
        ({"folder_segment_bytes": 131_072}, "its segment size is"),
    ],
)
async def test_strangers_are_refused_with_one_line_and_a_reason(
    tmp_path: Path, change: dict[str, Any], reason: str
) -> None:
    async with members(tmp_path, {}, change) as found:
        await wait_until(lambda: all(member.warnings for member in found), what="both complaints")
        for _ in range(6):  # further attempts add no further lines
            for member in found:
                stream = await member.peers._env.net.dial(*found[0].listener.address)
                await stream.send_parts([b"GET / HTTP/1.1\r\n\r\n"])
                while await stream.receive_some():
                    pass
                await stream.aclose()
        assert len(found[0].warnings) == len(set(found[0].warnings)) <= 3, found[0].warnings
        assert len(found[1].warnings) == len(set(found[1].warnings)) <= 2, found[1].warnings
        assert any(reason in warning for warning in found[0].warnings)
        assert not any(member.peers.is_connected("n0") or member.peers.is_connected("n1") for member in found)
        assert not found[0].seen.ups and not found[1].seen.ups


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500),
        b"\xff" * 100,
        b"".join(encode(5, (1, 2, 3, 4, 5, 6))),
        b"".join(encode(KIND_HELLO, (1, 2, 3))),
        b"".join(encode(KIND_HELLO, (1, "c", "cu", "g", "gu", "n7", "n0", "b", 65_536, bytes(16)))),
        b"\xa3\x0f\0\0\x20\xa0\x0f" + b"\x81" * 4000,
        b"\x10\0\0\0\x20\x0d\0\x81\xc4\x82\x1b" + b"\xff" * 8 + b"\x01",
    ],
    ids=["http", "tls", "ff", "append", "bad-hello", "unknown-node", "nested", "odd-decimal"],
)
async def test_scenario_33_garbage_on_the_peer_port_closes_the_connection_with_one_line(
    tmp_path: Path, garbage: bytes
) -> None:
    async with members(tmp_path) as found:
        await connected(found)
        env = test_env(tmp_path)
        stream = await env.net.dial(*found[0].listener.address)
        await stream.send_parts([garbage])
        with trio.fail_after(3):
            while await stream.receive_some():
                pass
        assert len(found[0].warnings) == 1
        await stream.aclose()
        found[1].peers.send("n0", Vote(1, 0, 0))
        await wait_until(lambda: found[0].seen.messages, what="the others still talk")


async def test_current_members_are_dialled_and_those_that_went_are_let_go(tmp_path: Path) -> None:
    async with members(tmp_path) as found:
        await connected(found)
        peers, other = found[0].peers, found[1].peers
        peers.set_members({"n0": found[0].listener.address})
        await wait_until(lambda: not peers.is_connected("n1"), what="the end of the connection")
        await wait_until(lambda: other.is_connected("n0"), what="the other side to call again: it was configured")
        assert not peers.is_connected("n1")
        peers.set_members({"n0": found[0].listener.address, "n1": found[1].listener.address})
        await wait_until(lambda: peers.is_connected("n1"), what="the new connection")


async def test_a_member_that_comes_and_goes_in_one_step_is_not_dialled(tmp_path: Path) -> None:
    """This happens to a node that is catching up: the log brings both changes before any other task runs."""
    async with members(tmp_path) as found:
        await connected(found)
        peers = found[0].peers
        addresses = {one.peers._config.node_id: one.listener.address for one in found}
        for _ in range(2):
            peers.set_members({**addresses, "n4": ("127.0.0.1", 1)})
            peers.set_members(addresses)
        await trio.testing.wait_all_tasks_blocked()
        assert set(peers._dialling) == set(addresses) - {"n0"}


async def test_lost_peer_is_hard_only_when_it_refuses(tmp_path: Path) -> None:
    async with members(tmp_path) as found:
        await connected(found)
        started = trio.current_time()
        found[1].scope.cancel()
        await wait_until(lambda: found[0].seen.losses, what="the loss")
        assert found[0].seen.losses == [("n1", True)]
        assert trio.current_time() - started < 1.0
        assert not found[0].peers.is_connected("n1")
        found[0].peers.send("n1", Vote(1, 0, 0))
        assert not found[0].peers.send_app("n1", b"x")


async def test_a_dead_peer_is_lost_again_after_the_last_that_it_had_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy follower has megabytes to read when its leader dies. Each Append says that there is a leader, so after the
    last one nobody would campaign before a whole election timeout."""
    receive = SimStream.receive_some
    busy: set[tuple[str, int]] = set()

    async def receive_late(stream: SimStream, *max_bytes: int) -> bytes:
        data = await receive(stream, *max_bytes)
        await wait_until(lambda: stream.local not in busy, what="time to read")
        return data

    monkeypatch.setattr(SimStream, "receive_some", receive_late)
    async with members(tmp_path) as found:
        await connected(found)
        n0, n1 = found
        busy.add(n0.listener.address)
        n1.peers._dialled["n0"].stream._network.short_writes = 0  # The whole Append must leave before its sender dies.
        n1.peers.send("n0", Append(1, 0, 0, 0, 0, 1))
        n1.scope.cancel()
        await wait_until(lambda: n0.seen.losses == [("n1", True)], what="the loss")
        assert not n0.seen.messages
        busy.clear()
        await wait_until(lambda: n0.seen.losses == [("n1", True)] * 2, what="the second loss")
        assert n0.seen.messages == [("n1", Append(1, 0, 0, 0, 0, 1, []))]


async def test_broken_connection_to_a_live_peer_is_soft_and_comes_back(tmp_path: Path) -> None:
    async with members(tmp_path) as found:
        await connected(found)
        found[0].peers.disconnect("n1", "for the test")
        await wait_until(lambda: found[0].seen.ups == ["n1", "n1"], what="the reconnect")
        assert found[0].seen.losses == [("n1", False)]


async def test_the_death_of_a_peer_that_has_just_connected_is_noticed_without_backoff(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has just restarted must not delay the election if the leader dies next."""
    for name in ("RECONNECT_SECONDS_MIN", "RECONNECT_SECONDS_MAX", "SETTLED_SECONDS"):
        monkeypatch.setattr(dledger.transport.peers, name, 3600)
    async with members(tmp_path) as found:
        await connected(found)
        n0, n1 = found
        n1.scope.cancel()
        await wait_until(lambda: n0.seen.losses == [("n1", True)], what="the loss")


async def test_a_member_that_starts_again_is_called_back_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its clients wait until it has heard from the leader."""
    for name in ("RECONNECT_SECONDS_MIN", "RECONNECT_SECONDS_MAX"):
        monkeypatch.setattr(dledger.transport.peers, name, 60)
    async with members(tmp_path) as found:
        await connected(found)
        n0, n1 = found
        n1.scope.cancel()
        await wait_until(lambda: n0.seen.losses, what="the loss")
        n1.listener, n1.scope = await n1.peers._env.net.listen(*n1.listener.address), trio.CancelScope()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(n1.run)
            await wait_until(lambda: n0.peers.is_connected("n1"), what="the new connection")
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("where", ["dial", "joined", "peers"])
async def test_a_member_is_found_where_it_has_moved_to(tmp_path: Path, where: str) -> None:
    """The address in the log may be outdated. Then the configured one is tried, and the other way round."""
    async with members(tmp_path) as found:
        await connected(found)
        n0, n1 = found
        old, new = n1.listener.address, ("127.0.0.1", 30_000)
        config = {"peers": n0.peers._config.peers, "dial": {}, "joined": {}}
        config[where] = {**config[where], "n1": new}
        n0.peers._config = evolve(n0.peers._config, **config)  # type: ignore[arg-type]
        n0.peers.set_members({"n0": n0.listener.address, "n1": old})
        n1.scope.cancel()
        await wait_until(lambda: not n0.peers.is_connected("n1"), what="the loss")
        n1.listener, n1.scope = await n1.peers._env.net.listen(*new), trio.CancelScope()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(n1.run)
            await wait_until(lambda: n0.peers.is_connected("n1"), what="the connection to the new address")
            nursery.cancel_scope.cancel()


async def test_members_that_fall_out_at_once_do_not_redial_in_a_busy_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with members(tmp_path) as found:
        peers = found[0].peers
        ups: list[str] = []

        def fall_out(peer: str) -> None:
            ups.append(peer)
            peers.disconnect(peer, "for the test")

        monkeypatch.setattr(found[0].seen, "on_peer_up", fall_out)
        await connected(found[1:])
        peers.disconnect("n1", "for the test")
        await trio.sleep(1.0)
        assert 2 <= len(ups) <= 12


async def test_slow_peer_costs_a_bounded_queue_and_votes_pass_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dledger.transport.link.QUEUE_BYTES_MAX", 4_000_000)
    async with members(tmp_path) as found:
        await connected(found)
        link = found[0].peers._dialled["n1"]
        body = bytes(1_000_000)
        for index in range(1, 41):
            entry = frame_entry(index, 1, 0, EntryType.DATA, 1, [body], 0, 0)
            found[0].peers.send("n1", Append(1, index - 1, 1, 0, 0, index, [entry]))
        found[0].peers.send("n1", Vote(2, 0, 0))
        assert link.dropped > 0 and link._queued_bytes <= 5_100_000
        received = found[1].seen.messages
        await wait_until(lambda: received and type(received[-1][1]) is Append and received[-1][1].seq == 40, what="all")
        kinds = [type(message) for _, message in received]
        assert kinds.index(Vote) < len(kinds) - 3
        order = [message.seq for _, message in received if type(message) is Append]
        assert order == sorted(order) and len(order) == 40 - link.dropped
