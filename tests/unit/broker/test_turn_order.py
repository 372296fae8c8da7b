"""Waiting for a turn or for a transfer neither reorders nor drops the requests of a connection."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from broker import turns
from broker.cluster.forwarding import QUEUED_REQUESTS_MAX
from quorate.remoting.codes import FLAG_ONEWAY, RequestCode
from quorate.remoting.command import encode_command
from tests.support.broker.secured import H, Request, Secured, T, U, commit, end_transaction, pop, pull, secured, send
from tests.support.env import wait_until


def use_up_slices(rig: Secured) -> None:
    """Act as if another user kept the nodes busy. Requests take no virtual time."""
    for node in rig.cluster.nodes:
        rig.broker(node).loop.turns._slices.spent = math.inf


async def begin_transfer(rig: Secured) -> None:
    raft = rig.broker().raft
    raft.before_transfer(print)
    raft.transfer_leadership(rig.follower)
    await wait_until(lambda: not raft.takes_requests)


async def encoded(rig: Secured, request: Request, flag: int = 0) -> bytes:
    command = await rig.signed("root", request)
    command.flag |= flag
    return encode_command(command)


@pytest.mark.parametrize("at", ["leader", "follower"])
@pytest.mark.parametrize("event", ["idle", "busy", "overload", "transfer", "busy transfer"])
async def test_no_send_overtakes_a_one_way_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str, at: str
) -> None:
    async with secured(tmp_path) as rig:
        end = end_transaction(await rig.ok("root", send(T, "TRAN_MSG\x01true\x02", b"first", f=4)))
        stream = await rig.cluster.env.net.dial(*rig.broker(getattr(rig, at)).config.listen)
        if "busy" in event or event == "overload":
            use_up_slices(rig)
        if event == "overload":
            monkeypatch.setattr(turns, "WAIT_MAX_S", 0)
        if "transfer" in event:
            await begin_transfer(rig)
        await stream.send_parts([await encoded(rig, end, FLAG_ONEWAY) + await encoded(rig, send(body=b"second"))])
        await stream.receive_some()
        await rig.find_leader()
        await rig.settle()
        stored = bytes((await rig.ok("root", pull())).body)
        assert 0 < stored.find(b"first") < stored.find(b"second")


async def test_a_transfer_drops_no_forwarded_one_way_request(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        stream = await rig.cluster.env.net.dial(*rig.broker(rig.follower).config.listen)
        await begin_transfer(rig)
        await stream.send_parts([await encoded(rig, commit(offset=1), FLAG_ONEWAY) + await encoded(rig, send())])
        await stream.receive_some()
        await rig.find_leader()
        await rig.settle()
        assert (await rig.ok("root", Request(RequestCode.QUERY_CONSUMER_OFFSET, commit().ext))).ext["offset"] == "1"


async def test_one_user_cannot_take_all_room_for_requests_that_wait_for_a_transfer(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        stream = await rig.cluster.env.net.dial(*rig.broker().config.listen)
        await begin_transfer(rig)
        await stream.send_parts([await encoded(rig, commit()) * (QUEUED_REQUESTS_MAX + 1)])
        await wait_until(lambda: rig.broker().forwarder.queued == QUEUED_REQUESTS_MAX)
        await rig.ok("other", pop(U, H))


async def test_overload_drops_no_forwarded_one_way_offset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with secured(tmp_path) as rig:
        stream = await rig.cluster.env.net.dial(*rig.broker(rig.follower).config.listen)
        use_up_slices(rig)
        monkeypatch.setattr(turns, "WAIT_MAX_S", 0)
        await stream.send_parts([await encoded(rig, commit(U, H, 1), FLAG_ONEWAY)])
        await wait_until(lambda: rig.broker().state.offsets.query(H, U, 0) == 1)
