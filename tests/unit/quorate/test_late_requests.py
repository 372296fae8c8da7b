"""A request that a stalled connection delivers late undoes nothing that has happened since."""

from functools import partial

import pytest
import trio

import quorate
from quorate._consume.keyed_member import KeyedMember
from quorate._consume.pop import acknowledge
from quorate._consume.queue_puller import QueuePuller
from quorate.errors import Unavailable, refusal
from quorate.pull import pull_from, update_offset
from quorate.remoting.codes import ResponseCode
from quorate.remoting.errors import RequestTimeout
from tests.support.client.events import BY_KEY, Link, Seen, send_events, stall, worker
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

ORDERLY = {"group": "g", "start": "first", "orderly": True}
PLAIN = ORDERLY | {"orderly": False}


def stall_at_first_call(function, client, address):
    """Return a replacement for `function`, and a list that gets the result of `stall`."""
    deliveries = []

    async def stalled(*arguments, **options):
        if not deliveries:
            deliveries.append(stall(client, address))
        return await function(*arguments, **options)

    return stalled, deliveries


def everything(_client_id, queues, _members):
    return list(queues)


def only_if_alone(_client_id, queues, members):
    return list(queues) if len(members) == 1 else []


@pytest.mark.parametrize("has_election", [False, True])
@pytest.mark.parametrize("mode", [BY_KEY, ORDERLY], ids=["by key", "orderly"])
async def test_a_late_unlock_frees_no_queue_that_its_client_has_locked_again(tmp_path, mode, has_election):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 3)
        leader = await cluster.leader()
        async with client.subscribe("events", **mode) as inbox:
            await (await inbox.receive()).ack()
            await trio.sleep(6)
            deliver = stall(client, cluster.address(leader))
        async with client.subscribe("events", **mode, strategy=only_if_alone) as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(inbox.run_handler, partial(seen.handle, seconds=15))
            await wait_until(lambda: seen.calls, limit=60)
            if has_election:
                await cluster.nodes[leader].group.transfer_and_wait(min(cluster.nodes.keys() - {leader}))
            async with worker(namesrv, seen.handle, mode | {"strategy": everything}):
                await trio.sleep(3)
                assert seen.calls == ["a1"]
                deliver()
                await wait_until(lambda: seen.count == 2, limit=30)
            inbox.stop()
    assert (seen.overlaps, seen.calls) == (0, ["a1", "a2"])


@pytest.mark.parametrize("has_election", [False, True])
@pytest.mark.parametrize("mode", [BY_KEY, ORDERLY, PLAIN], ids=["by key", "orderly", "plain"])
async def test_a_late_commit_does_not_undo_a_reset(tmp_path, mode, has_election):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        async with client.subscribe("events", **mode) as inbox:
            for _ in range(9):
                await (await inbox.receive()).ack()
            message = await inbox.receive()
            deliver = stall(client, cluster.address(leader := await cluster.leader()))
            message.ack()
        await mq.admin.reset_offsets("g", "events", "earliest")
        async with mq.subscribe("events", **mode, strategy=everything) as inbox:
            assert (await inbox.receive(timeout=60)).body == b"a0"
            await trio.sleep(1)
            if has_election:
                await cluster.nodes[leader].group.transfer_and_wait(min(cluster.nodes.keys() - {leader}))
            await trio.sleep(6)
            deliver()
            await trio.sleep(1)
        async with worker(namesrv, seen.handle, mode):
            await trio.sleep(10)
    assert seen.count == 10


async def test_a_late_start_offset_does_not_undo_a_reset(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        stalled, deliveries = stall_at_first_call(update_offset, client, cluster.address(await cluster.leader()))
        monkeypatch.setattr("quorate._consume.member.update_offset", stalled)
        async with client.subscribe("events", group="g", start="last"):
            await wait_until(lambda: deliveries)
        await mq.admin.reset_offsets("g", "events", "earliest")
        async with mq.subscribe("events", **PLAIN, strategy=everything) as inbox:
            assert (await inbox.receive(timeout=60)).body == b"a0"
            await trio.sleep(6)
            deliveries[0]()
            await trio.sleep(1)
            reader = mq.pull_consumer("g")
            assert await reader.query(*await reader.queues("events")) == 0


async def test_a_late_opening_of_a_window_does_not_undo_a_reset(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        stalled, deliveries = stall_at_first_call(KeyedMember._open, client, cluster.address(await cluster.leader()))
        monkeypatch.setattr(KeyedMember, "_open", stalled)
        async with client.subscribe("events", **BY_KEY, max_buffered_bytes=1) as inbox:
            for _ in range(3):
                await (await inbox.receive(timeout=60)).ack()
            message = await inbox.receive(timeout=60)
            await trio.sleep(1)
            await mq.admin.reset_offsets("g", "events", "earliest")
            deliveries[0]()
            await trio.sleep(6)
            message.ack()
            assert (await inbox.receive(timeout=60)).body == b"a0"


async def test_a_late_lock_of_a_closed_subscription_does_not_replace_that_of_the_next(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 3)
        async with client.subscribe("events", **BY_KEY) as inbox:
            await (await inbox.receive()).ack()
            deliver = stall(client, cluster.address(await cluster.leader()))
            await trio.sleep(1.1)
        async with client.subscribe("events", **ORDERLY, strategy=only_if_alone) as inbox:
            await inbox.receive(timeout=60)
            deliver()
            async with worker(namesrv, seen.handle, ORDERLY | {"strategy": everything}):
                await trio.sleep(25)
    assert not seen.calls


async def test_late_requests_of_a_former_client_with_the_same_id_free_no_queue(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster):
        await send_events(mq, "a", 3)
        async with quorate.connect(namesrv, client_id="pod-0") as old, old.subscribe("events", **ORDERLY) as inbox:
            await (await inbox.receive()).ack()
            await trio.sleep(19)
            deliver = stall(old, cluster.address(await cluster.leader()))
            await trio.sleep(1.1)
        async with (
            quorate.connect(namesrv, client_id="pod-0") as new,
            new.subscribe("events", **ORDERLY, strategy=only_if_alone) as inbox,
        ):
            assert (await inbox.receive(timeout=90)).body == b"a1"
            async with worker(namesrv, seen.handle, ORDERLY | {"strategy": everything}):
                await trio.sleep(3)
                assert not seen.calls
                deliver()
                await trio.sleep(10)
    assert not seen.calls


async def test_a_late_commit_of_a_former_holder_makes_an_orderly_group_skip_nothing(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        async with client.subscribe("events", **ORDERLY) as inbox:
            for _ in range(8):
                (await inbox.receive()).ack()
            addresses = set(map(cluster.address, cluster.nodes))
            for address in addresses:
                await client.remoting.connect(address)
            deliveries = [stall(client, address) for address in sorted(addresses)]
        async with mq.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            message = await inbox.receive(timeout=90)
            assert message.body == b"a0"
            message.ack()
            await inbox.persist_now()
            for deliver in deliveries:
                deliver()
            await trio.sleep(1)
        async with mq.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            assert (await inbox.receive(timeout=90)).body == b"a1"


async def test_a_commit_that_a_renewal_of_its_lock_overtakes_is_repeated(tmp_path, monkeypatch):
    async def overtaken(*arguments, **options):
        monkeypatch.setattr("quorate._consume.rebalancing.update_offset", update_offset)
        async with mq.subscribe("events", **ORDERLY | {"group": "other"}):
            pass  # leaving begins a new epoch
        await trio.sleep(2)
        return await update_offset(*arguments, **options)

    async with whole_cluster(tmp_path) as (mq, _namesrv, _cluster):
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **ORDERLY) as inbox:
            message = await inbox.receive()
            await trio.sleep(19)
            message.ack()
            monkeypatch.setattr("quorate._consume.rebalancing.update_offset", overtaken)
            assert await inbox.persist_now()


async def test_a_late_renewal_does_not_validate_the_commit_behind_it(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        async with client.subscribe("events", **ORDERLY) as inbox:
            await trio.sleep(19)
            deliver = stall(client, cluster.address("n0"))
            await trio.sleep(1.2)
            for _ in range(8):
                (await inbox.receive()).ack()
        async with mq.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            message = await inbox.receive(timeout=90)
            assert message.body == b"a0"
            message.ack()
        deliver()
        await trio.sleep(1)
        async with mq.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            assert (await inbox.receive(timeout=90)).body == b"a1"


@pytest.mark.parametrize("mode", [ORDERLY, BY_KEY], ids=["orderly", "by key"])
@pytest.mark.parametrize(("replacement", "expected"), [("none", b"a8"), ("stops", b"a3"), ("is killed", b"a0")])
async def test_a_member_that_regains_its_lock_skips_nothing_after_a_replacement(tmp_path, mode, replacement, expected):
    async with whole_cluster(tmp_path) as (mq, namesrv, _cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        link = Link(client)
        async with client.subscribe("events", **mode, strategy=everything) as inbox:
            await trio.sleep(4.5)
            link.pause()  # the commit after three messages gets lost
            for count in (3, 5):
                for _ in range(count):
                    (await inbox.receive(timeout=1)).ack()
                await trio.sleep(1)
            link.kill()
            await trio.sleep(70)
            if replacement != "none":
                async with quorate.connect(namesrv) as other, other.subscribe("events", **mode) as second:
                    for number in range(3):
                        message = await second.receive(timeout=60)
                        assert message.body == b"a%d" % number
                        message.ack()
                    if replacement == "is killed":
                        Link(other).kill()
            link.resume()
            assert (await inbox.receive(timeout=120)).body == expected


async def test_a_late_commit_is_ignored_after_its_member_has_lost_and_regained_the_lock(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        link = Link(client)
        async with client.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            for _ in range(8):
                (await inbox.receive()).ack()
            deliver = stall(client, cluster.address(await cluster.leader()))
            with trio.move_on_after(0.01):
                await inbox.persist_now()
            link.kill()
            async with mq.subscribe("events", **ORDERLY, strategy=everything) as second:
                message = await second.receive(timeout=90)
                assert message.body == b"a0"
                message.ack()
            link.resume()
            assert (await inbox.receive(timeout=90)).body == b"a1"
            deliver()
            await trio.sleep(1)
        async with mq.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            assert (await inbox.receive(timeout=90)).body == b"a1"


async def test_a_late_opening_validates_no_late_commit_of_a_former_window(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        link, leader = Link(client), cluster.address(await cluster.leader())
        stalled, deliveries = stall_at_first_call(KeyedMember._open, client, leader)
        monkeypatch.setattr(KeyedMember, "_open", stalled)
        async with client.subscribe("events", **BY_KEY, strategy=everything) as inbox:
            for _ in range(8):
                (await inbox.receive()).ack()
            others = set(map(cluster.address, cluster.nodes)) & set(client.remoting.connected_addresses())
            deliveries += [stall(client, address) for address in sorted(others)]
            await trio.sleep(1)
            link.kill()
            async with mq.subscribe("events", **BY_KEY, strategy=everything) as second:
                message = await second.receive(timeout=90)
                assert message.body == b"a0"
                message.ack()
            link.resume()
            message = await inbox.receive(timeout=90)
            assert message.body == b"a1"
            for deliver in deliveries:
                deliver()
                await trio.sleep(0.1)
            await trio.sleep(10)
            message.ack()
            assert (await inbox.receive(timeout=90)).body in (b"a1", b"a2")


@pytest.mark.parametrize("returns", [False, True], ids=["its member has left", "its member returns"])
async def test_a_late_request_for_a_further_lock_hides_no_replacement(tmp_path, monkeypatch, returns):
    late = []

    async def hold_back(*request, **_options):
        late.append(request)
        raise Unavailable("no response", maybe_done=True)

    async def replace():
        async with quorate.connect(namesrv) as other, other.subscribe("events", **ORDERLY, strategy=everything) as new:
            assert (await new.receive(timeout=90)).body == b"a0"
        for request in late:
            await mq.call_group(*request)

    async with whole_cluster(tmp_path) as (mq, namesrv, _), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        link = Link(client)
        async with client.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            for _ in range(8):
                (await inbox.receive()).ack()
            with monkeypatch.context() as patch:
                patch.setattr(client._instance, "call_group", hold_back)
                await inbox._membership._lock(inbox.queues)
                await inbox.persist_now()
            link.kill()
            if returns:
                await replace()
                link.resume()
                assert (await inbox.receive(timeout=90)).body == b"a0"
                return
        await replace()
        async with mq.subscribe("events", **ORDERLY, strategy=everything) as inbox:
            assert (await inbox.receive(timeout=90)).body == b"a0"


async def test_a_lagging_follower_sends_no_new_member_to_the_offset_before_a_reset(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await send_events(mq, "a", 10)
        await mq.admin.create_group("g")
        await mq.admin.reset_offsets("g", "events", "latest")
        await send_events(mq, "a", 1, first=10)
        await trio.sleep(1)
        follower = min(cluster.nodes.keys() - {await cluster.leader()})
        state = cluster.nodes[follower].broker.state
        former = dict(state.tables.reset_ids.rows)
        await mq.admin.reset_offsets("g", "events", "earliest")
        await trio.sleep(1)
        with monkeypatch.context() as patch:  # as if it had not applied the second reset
            patch.setattr(state.tables.reset_ids, "rows", former)
            query = type(state.offsets).query
            patch.setattr(type(state.offsets), "query", lambda of, *key: 10 if of is state.offsets else query(of, *key))
            patch.setattr(QueuePuller, "_address", lambda _: cluster.address(follower))
            async with mq.subscribe("events", **ORDERLY) as inbox:
                assert (await inbox.receive(timeout=10)).body == b"a0"


@pytest.mark.parametrize("event", ["a tool queries", "a member joins", "a response is lost", "a commit is late"])
@pytest.mark.parametrize("mode", [BY_KEY, ORDERLY, PLAIN], ids=["by key", "orderly", "plain"])
async def test_an_offset_of_a_deleted_topic_skips_nothing_in_its_successor(tmp_path, monkeypatch, mode, event):
    async def lose_redirect(*arguments, **options):
        if (result := await pull_from(*arguments, **options)).status != "OFFSET_ILLEGAL":
            return result
        monkeypatch.setattr("quorate._consume.queue_puller.pull_from", pull_from)
        raise RequestTimeout("no response")

    if event == "a response is lost":
        monkeypatch.setattr("quorate._consume.queue_puller.pull_from", lose_redirect)
    async with whole_cluster(tmp_path) as (mq, namesrv, _), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 5)
        link, bodies = Link(client), []
        async with client.subscribe("events", **mode) as inbox:
            for _ in range(5):
                (await inbox.receive()).ack()
            if event != "a commit is late":
                await inbox.persist_now()
            (link.pause if event in ("a response is lost", "a commit is late") else link.kill)()
            await mq.admin.delete_topic("events")
            await trio.sleep(6 if event == "a commit is late" else 1)
            await send_events(mq, "b", 8)
            if event == "a tool queries":
                await mq.pull_consumer("g").query(quorate.MessageQueue("events", "broker-a", 0))
            elif event != "a response is lost":
                async with quorate.connect(namesrv) as other, other.subscribe("events", **mode) as second:
                    await second.assigned.wait()
                    Link(other).kill()
            link.resume()
            while message := await inbox.receive(timeout=70):
                bodies.append(message.body)
                message.ack()
    assert list(dict.fromkeys(bodies)) == [b"b%d" % number for number in range(8)]


@pytest.mark.parametrize("mode", [BY_KEY, PLAIN, PLAIN | {"broadcast": True}], ids=["by key", "plain", "broadcast"])
async def test_a_new_member_begins_at_its_start_in_a_recreated_topic(tmp_path, mode):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 1)
        await mq.admin.delete_topic("events")
        await send_events(mq, "b", 3)
        async with quorate.connect(namesrv) as client, client.subscribe("events", **mode | {"start": "last"}) as inbox:
            await inbox.assigned.wait()
            await send_events(mq, "b", 1, first=3)
            assert (await inbox.receive(timeout=10)).body == b"b3"


async def test_a_late_renewal_frees_no_queue_that_a_paused_member_has_taken_since(tmp_path):
    seen, count = Seen(), 1
    options = BY_KEY | {"strategy": lambda _id, queues, _members: list(queues)[:count], "rebalance_interval": 1}
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "ab", 2, queues=2)
        link = Link(client)
        async with client.subscribe("events", **options) as inbox:
            await inbox.receive()
            deliver = stall(client, cluster.address(await cluster.leader()))
            await trio.sleep(1.1)
            count = 2
            assert await inbox.receive(timeout=60)
            link.pause()
            async with worker(namesrv, seen.handle, BY_KEY | {"strategy": everything}):
                await trio.sleep(10)
                deliver()
                await trio.sleep(5)
            link.resume()
    assert not seen.calls


async def test_a_late_renewal_frees_no_queue_that_its_member_was_opening(tmp_path, monkeypatch):
    seen, late, open_window = Seen(), [], KeyedMember._open

    async def hold_back(*request, **_options):
        late.append(request)
        raise Unavailable("no response", maybe_done=True)

    async def open_slowly(*arguments):
        window = await open_window(*arguments)
        with monkeypatch.context() as patch:
            patch.setattr(client._instance, "call_group", hold_back)
            client._instance.lock_fence(is_release=True)  # as when another of its subscriptions ends
            await wait_until(lambda: late)
        return window

    monkeypatch.setattr(KeyedMember, "_open", open_slowly)
    async with whole_cluster(tmp_path) as (mq, namesrv, _), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 2)
        link = Link(client)
        async with client.subscribe("events", **BY_KEY) as inbox:
            await inbox.receive()
            link.pause()
            monkeypatch.setattr(KeyedMember, "_open", open_window)
            async with worker(namesrv, seen.handle, BY_KEY | {"strategy": everything}):
                await trio.sleep(10)
                assert not seen.calls
                (renewal,) = late
                await mq.call_group(*renewal)
                await trio.sleep(5)
            link.resume()
    assert not seen.calls


async def test_a_lock_that_its_member_does_not_know_of_is_released(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 1)
        async with mq.subscribe("events", **BY_KEY, strategy=lambda *_: []) as inbox:
            await inbox.assigned.wait()
            assert await inbox._membership._lock([quorate.MessageQueue("events", "broker-a", 0)])
            async with worker(namesrv, seen.handle, BY_KEY | {"strategy": everything}):
                await wait_until(lambda: seen.calls, limit=10)


@pytest.mark.parametrize("rejected", [{0}, {1}, {0, 1}, {0, 2}], ids=str)
async def test_no_ordered_acknowledgement_overtakes_a_rejected_one(tmp_path, monkeypatch, rejected):
    async def reject_some(client, group, topic, messages):
        if (offset := messages[-1].message.queue_offset) in rejected and seen.done["a"].count(offset) == 1:
            raise refusal(ResponseCode.NO_PERMISSION, "the right is revoked for a moment", "n0")
        await acknowledge(client, group, topic, messages)

    seen = Seen()
    monkeypatch.setattr("quorate._consume.pop_member.acknowledge", reject_some)
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 8)
        async with worker(namesrv, seen.handle, ORDERLY | {"pop": True}, concurrency=4):
            await wait_until(lambda: seen.count == 8, limit=60)
    assert seen.done["a"] == list(range(8))


@pytest.mark.parametrize("count", [0, 1], ids=["for the first time", "again"])
@pytest.mark.parametrize("mode", [BY_KEY, ORDERLY, PLAIN], ids=["by key", "orderly", "plain"])
async def test_a_running_member_skips_nothing_when_it_takes_a_recreated_queue(tmp_path, mode, count):
    options = mode | {"start": "last", "strategy": lambda _id, queues, _members: list(queues)[:count]}
    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 3)
        async with mq.subscribe("events", **options, rebalance_interval=1) as inbox:
            await inbox.assigned.wait()
            count = 0
            await wait_until(lambda: not inbox.queues)
            await mq.admin.delete_topic("events")
            await send_events(mq, "b", 5)
            count = 1
            assert (await inbox.receive(timeout=30)).body == b"b0"
