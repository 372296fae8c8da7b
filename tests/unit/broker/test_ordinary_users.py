"""An ordinary user can neither stall a leader, nor keep or take what belongs to other consumers."""

from __future__ import annotations

import json
import sys

import pytest
import trio

import quorate
from broker.pop import owners
from broker.state.offsets import ROWS_PER_ENTRY, OffsetTable
from quorate.remoting.bodies import ConsumerData, HeartbeatData, SubscriptionData, encode_body
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.client.events import Link
from tests.support.client.jobs import WORK, declare, fill, receive
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.env import wait_until

EQUAL_HASHES = [number * sys.hash_info.modulus for number in range(30_000)]


@pytest.mark.parametrize(
    "field",
    [
        {"pending_pops": EQUAL_HASHES},
        {"unreadable_pops": list(range(30_000))},
        {"messages": [["T", queue_id, []] for queue_id in EQUAL_HASHES[:10_000]]},
    ],
    ids=["large serials", "many serials", "large queue ids"],
)
async def test_a_confirmation_with_numbers_that_are_slow_to_hash_is_rejected(tmp_path, field):
    body = {"owner": "o", "messages": [], "next_pop": 1, "pending_pops": [], "unreadable_pops": []} | field
    response = ProcessorRig(tmp_path).ask(
        RequestCode.CONFIRM_OWNED, {"consumerGroup": "G"}, body=json.dumps(body).encode()
    )
    assert "invalid request body" in response.remark


async def test_offsets_with_equal_hashes_are_not_compared_with_each_other(tmp_path):
    class Offset(int):
        __hash__ = int.__hash__

        def __eq__(self, other):
            raise AssertionError("each comparison with an earlier offset adds to a quadratic cost")

    messages = [("T", 0, list(map(Offset, EQUAL_HASHES)))]
    confirmation = owners.Confirmation(owner="o", messages=messages, next_pop=1, pending_pops=[], unreadable_pops=[])
    steps = ProcessorRig(tmp_path).broker.owners.confirm("G", confirmation)
    with pytest.raises(StopIteration) as end:
        while True:
            next(steps)
    ((*_, lost),) = end.value.value
    assert len(lost) == len(EQUAL_HASHES)


async def test_the_groups_of_a_large_heartbeat_are_subscribed_in_steps(tmp_path, monkeypatch):
    queues, groups, sizes, take_delta = 512, [f"g{number}" for number in range(40)], [], OffsetTable.take_delta
    monkeypatch.setattr(OffsetTable, "take_delta", lambda table: sizes.append(table.delta_size) or take_delta(table))
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, queues=queues)
        subscriptions = [SubscriptionData(topic="jobs", sub_string="*")]
        consumers = [ConsumerData(group_name=group, subscription_data_set=subscriptions) for group in groups]
        heartbeat = encode_body(HeartbeatData(client_id="c", consumer_data_set=consumers))
        await mq.call_group("broker-a", "jobs", RequestCode.HEART_BEAT, None, heartbeat)
        offsets = cluster.nodes["n0"].broker.state.offsets
        await wait_until(lambda: all(len(offsets.of_topic(group, "jobs")) == queues for group in groups))
    assert max(sizes) <= ROWS_PER_ENTRY + queues


WITHDRAWALS = {
    "user deleted": lambda access: access.delete_user("ann"),
    "key replaced": lambda access: access.rotate_secret("ann"),
    "group revoked": lambda access: access.revoke("ann", "Group:g"),
    "topic revoked": lambda access: access.revoke("ann", "Topic:jobs"),
}


@pytest.mark.parametrize("withdraw", WITHDRAWALS.values(), ids=list(WITHDRAWALS))
@pytest.mark.parametrize(("mode", "within_s"), [({"pop": True}, 5), ({"order_by": "key"}, 11)], ids=["pop", "by key"])
async def test_a_user_that_does_not_cooperate_loses_its_messages_with_its_rights(tmp_path, withdraw, mode, within_s):
    options = {"group": "g", "start": "first", **mode}
    async with secured_cluster(tmp_path, 3) as (mq, namesrv, _):
        await fill(mq, 1)
        key = await mq.admin.access.create_user("ann", consume=["jobs"], groups=["g", "other"])
        await trio.sleep(5)  # the brokers fetch the new user
        async with (
            quorate.connect(namesrv, access_key="ann", secret_key=key) as ann,
            ann.subscribe("jobs", **options) as inbox,
        ):
            link = Link(ann)
            await receive(inbox)
            inbox.stop()
            link.pause()  # its connections stay open
            async with mq.subscribe("jobs", **options) as other:
                assert await other.receive(timeout=10) is None
                await withdraw(mq.admin.access)
                await receive(other, within_s=within_s)
            link.resume()


async def test_an_owner_needs_a_right_and_its_user_has_a_share_of_the_table(tmp_path, monkeypatch):
    monkeypatch.setattr(owners, "USER_OWNERS", 3, raising=False)

    async def attach(name, *tokens):
        async with quorate.connect(namesrv, access_key=name, secret_key=keys[name]) as client:
            codes = []
            for node, some in enumerate(tokens):
                body = json.dumps({"owners": dict.fromkeys(some, 60), "unreachable_s": 30}).encode()
                pool = (client.remoting, client._instance.attachments._pool)[node]
                request = pool.request(RequestCode.ATTACH_OWNERS, None, body)
                codes.append((await pool.invoke(cluster.address("n0"), request, 3)).code)
            return codes

    async with secured_cluster(tmp_path) as (mq, namesrv, cluster):
        create = mq.admin.access.create_user
        keys = {"idle": await create("idle"), "ann": await create("ann", consume=["jobs"], groups=["g"])}
        await trio.sleep(5)  # the broker fetches the new users
        assert await attach("idle", "a") != [ResponseCode.SUCCESS]
        assert await attach("ann", "ab", "cd") == [ResponseCode.SUCCESS, ResponseCode.SYSTEM_BUSY]
        await trio.sleep(1)  # the closed connections free the share
        assert await attach("ann", "ab", "c") == [ResponseCode.SUCCESS] * 2
