"""One odd message, or a bug that one message triggers, holds up no other."""

from __future__ import annotations

import pytest
import trio

from broker.pop.revive import PopReviver
from broker.produce import reappend
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.runtime.boundaries import observe_contained
from tests.support.broker.pop_client import PopClient
from tests.support.broker.processor_rig import position_of
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

EXTREME_COUNTS = [(1 << 31) - 1, -(1 << 31)]


def send_with_count(rig, count):
    return rig.ask(RequestCode.SEND_MESSAGE_V2, {**rig.send_ext("T"), "j": count}, b"odd")


def fail_for_odd_message(patch, owner, name):
    original = getattr(owner, name)

    def failing(*arguments):
        if "odd" in repr([bytes(each) if isinstance(each, memoryview) else each for each in arguments]):
            raise RuntimeError("a bug")
        return original(*arguments)

    patch.setattr(owner, name, failing)


@pytest.mark.parametrize("count", EXTREME_COUNTS)
async def test_a_message_with_an_extreme_delivery_count_expires_like_any_other(tmp_path, count):
    client = PopClient(tmp_path)
    send_with_count(client.rig, count)
    client.rig.send("T", b"usual")
    assert client.bodies() == ["odd", "usual"]
    await client.revive_due(3600)
    again, dead = client.bodies(), client.rig.state.queues.max_offset("%DLQ%G", 0)
    assert (again, dead) == ((["usual"], 1) if count > 0 else (["odd", "usual"], 0))


@pytest.mark.parametrize("count", EXTREME_COUNTS)
async def test_a_message_with_an_extreme_delivery_count_can_be_sent_back(tmp_path, count):
    client = PopClient(tmp_path)
    fields = {"offset": position_of(send_with_count(client.rig, count)), "group": "G", "delayLevel": 0}
    assert client.rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields).code == ResponseCode.SUCCESS


@pytest.mark.parametrize("step", [(PopReviver, "_redelivery_of"), (reappend.Reappend, "draft")], ids=["read", "copy"])
async def test_a_redelivery_that_raises_is_reported_and_tried_again_alone(tmp_path, monkeypatch, step):
    client = PopClient(tmp_path)
    for body in (b"first", b"odd", b"last"):
        client.rig.send("T", body)
    client.take()
    with monkeypatch.context() as patch, observe_contained() as reported:
        fail_for_odd_message(patch, *step)
        await client.revive_due(3600)
    assert reported and client.bodies(invisibleTime=10_000_000) == ["first", "last"]
    await client.revive_due(3602)
    assert client.bodies() == ["odd"]


@pytest.mark.parametrize("delay", [{"delay_level": 2}, {"delay": 5}], ids=["level", "time"])
async def test_a_due_message_that_raises_is_reported_and_delayed_again(tmp_path, monkeypatch, delay):
    monkeypatch.setattr(reappend, "hot", None)
    monkeypatch.setattr(reappend, "MAX_LEVEL", 4)  # 30 s
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_topic("T", queues=1)
        queues = cluster.nodes["n0"].state.queues
        with monkeypatch.context() as patch, observe_contained() as reported:
            fail_for_odd_message(patch, reappend, "due_message")
            for body in ("first", "odd", "last"):
                await mq.send("T", body, **delay)
            await wait_until(lambda: queues.max_offset("T", 0) == 2, limit=6, what="the other messages")
        await trio.sleep(25)
        assert reported and queues.max_offset("T", 0) == 2
        await wait_until(lambda: queues.max_offset("T", 0) == 3, limit=6, what="the delayed message")
