"""Waiting for a turn or for a transfer neither reorders nor drops the requests of a connection."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from broker import turns
from quorate.remoting.codes import FLAG_ONEWAY
from quorate.remoting.command import encode_command
from tests.support.broker.secured import Request, Secured, T, end_transaction, pull, secured, send
from tests.support.env import wait_until


def use_up_slices(rig: Secured) -> None:
    """Act as if another user kept the nodes busy. Requests take no virtual time."""
    for node in rig.cluster.nodes:
        rig.broker(node).loop.turns._slices.spent = math.inf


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
            raft = rig.broker().raft
            raft.before_transfer(print)
            raft.transfer_leadership(rig.follower)
            await wait_until(lambda: not raft.takes_requests)
        await stream.send_parts([await encoded(rig, end, FLAG_ONEWAY) + await encoded(rig, send(body=b"second"))])
        await stream.receive_some()
        await rig.find_leader()
        await rig.settle()
        stored = bytes((await rig.ok("root", pull())).body)
        assert 0 < stored.find(b"first") < stored.find(b"second")
