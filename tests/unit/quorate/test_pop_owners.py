"""A POP consumer keeps its messages while its process lives, and loses them as soon as it dies."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

import quorate
from broker.state.pop_leases import PopLeases
from quorate._consume import pop_member
from quorate.errors import PullFailed
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.errors import ConnectFailed, ConnectionLost
from tests.support.broker.moves import move
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.broker.trims import SHORT, pass_traffic
from tests.support.client.events import Link
from tests.support.client.jobs import HELD, declare, fill, receive
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.env import wait_until

both_orders = pytest.mark.parametrize("orderly", [False, True], ids=["unordered", "ordered"])


class Worker(Link):
    """A consumer that has one message, and whose process can be paused or killed."""

    def __init__(self, client, inbox, message):
        super().__init__(client)
        self.inbox, self.message = inbox, message
        self.attachments = self.pools[1]


@asynccontextmanager
async def working(folder, brokers=3, *, through=None, **options):
    """Yield a worker with a message, another member's inbox, and the cluster.

    With `through`, the worker attaches only to the "leader" or one "follower", as it does through a load balancer.
    """
    async with whole_cluster(folder, brokers) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await fill(mq, 1)
        while len((await client.routes.refresh("jobs")).addresses("broker-a")) < brokers:
            await client.clock.sleep(0.1)
        if through is not None:
            leader = await cluster.leader()
            cluster.entry = leader if through == "leader" else next(name for name in cluster.nodes if name != leader)
            client.routes.broker_addresses = lambda: [cluster.address(cluster.entry)]
        join = {"group": "g", "start": "first", "pop": True, "orderly": options.pop("orderly", False)}
        async with client.subscribe("jobs", **join, **options) as inbox:
            worker = Worker(client, inbox, await receive(inbox))
            inbox.stop()  # it takes no further messages
            await trio.sleep(1)  # the members exchange their first reports
            async with mq.subscribe("jobs", **join) as other:
                yield worker, other, cluster
            worker.resume()


async def redelivery_s(inbox, *, attempts=1):
    """Wait until the message comes to `inbox`, and return how long that took."""
    began = trio.current_time()
    message = await receive(inbox, within_s=200)
    assert (message.body, message.reconsume_times) == (b"0", attempts)
    message.ack()
    return trio.current_time() - began


async def assert_kept(worker, other, seconds):
    assert await other.receive(timeout=seconds) is None
    worker.resume()
    assert await other.receive(timeout=15) is None
    worker.message.ack()
    assert await worker.inbox.persist_now()


@both_orders
async def test_a_paused_consumer_keeps_its_message_beyond_every_idle_limit(tmp_path, orderly):
    async with working(tmp_path, 1, orderly=orderly) as (worker, other, cluster):
        worker.pause()
        await assert_kept(worker, other, 150)
        assert not list(cluster.nodes["n0"].broker.state.tables.pop_leases)


@both_orders
@pytest.mark.parametrize("through", [None, "leader", "follower"])
async def test_the_message_of_a_killed_consumer_moves_within_2_s(tmp_path, orderly, through):
    async with working(tmp_path, through=through, orderly=orderly) as (worker, other, _):
        worker.kill()
        assert await redelivery_s(other) < 2


@pytest.mark.parametrize("through", [None, "follower"])
async def test_a_paused_consumer_keeps_its_message_through_a_leader_kill(tmp_path, through):
    async with working(tmp_path, through=through, invisible_time=3) as (worker, other, cluster):
        worker.pause()
        assert await other.receive(timeout=6) is None
        await cluster.kill(await cluster.leader())
        await assert_kept(worker, other, 15)


async def test_a_consumer_that_dies_just_after_a_broker_loses_its_message_within_2_s(tmp_path):
    async with working(tmp_path) as (worker, other, cluster):
        await cluster.kill(await cluster.leader())
        assert await other.receive(timeout=3) is None
        worker.kill()
        assert await redelivery_s(other) < 2


async def test_a_consumer_that_dies_during_an_election_loses_its_message_to_the_new_leader(tmp_path):
    async with working(tmp_path) as (worker, other, cluster):
        await cluster.kill(await cluster.leader())
        await wait_until(lambda: all(node.broker.health.problem() for node in cluster.nodes.values()))
        worker.kill()
        await cluster.leader()
        assert await redelivery_s(other) < 4


async def test_a_consumer_that_pops_again_before_it_has_attached_keeps_its_new_message(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 1) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await fill(mq, 1)
        async with client.subscribe("jobs", group="g", start="first", pop=True) as inbox:
            (await receive(inbox)).ack()
            await trio.sleep(1)
            monkeypatch.setattr(cluster.nodes["n0"].broker.owner_presence, "attach", lambda *_: None)
            client._instance.attachments._pool.close(cluster.address("n0"))
            await trio.sleep(1.2)
            await mq.send("jobs", "1")  # it ends the long poll, so that a new pop arrives
            await receive(inbox)
            assert await inbox.receive(timeout=10) is None


async def test_an_idle_consumer_that_has_reconnected_to_a_follower_keeps_its_next_message(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await fill(mq, 0)
        leader = await cluster.leader()
        entry = cluster.address(next(name for name in cluster.nodes if name != leader))
        client.routes.broker_addresses = lambda: [entry]
        async with client.subscribe("jobs", group="g", start="first", pop=True) as inbox:
            await inbox.receive(timeout=3)
            client._instance.attachments._pool.close(entry)
            assert await inbox.receive(timeout=1.8) is None
            await mq.send("jobs", "0")
            await receive(inbox)
            assert await inbox.receive(timeout=10) is None


@pytest.mark.parametrize("is_deleted", [False, True], ids=["right revoked", "user deleted"])
async def test_a_consumer_that_may_no_longer_acknowledge_loses_its_message(tmp_path, is_deleted):
    async with secured_cluster(tmp_path) as (mq, namesrv, _):
        await fill(mq, 1)
        await mq.admin.create_group("g")
        key = await mq.admin.access.create_user("ann", consume=["jobs"], groups=["g"])
        join = {"group": "g", "start": "first", "pop": True}
        await trio.sleep(5)  # the brokers fetch the new user
        async with (
            quorate.connect(namesrv, access_key="ann", secret_key=key) as ann,
            ann.subscribe("jobs", **join) as inbox,
        ):
            await receive(inbox)
            await (mq.admin.access.delete_user("ann") if is_deleted else mq.admin.access.revoke("ann", "Group:g"))
            async with mq.subscribe("jobs", **join) as other:
                assert await redelivery_s(other, attempts=0) < 5


@pytest.mark.parametrize("how", ["compacted", "moved"])
async def test_an_old_ordered_message_whose_consumer_died_survives_a_restart(tmp_path, how):
    join = {"group": "g", "start": "first", "pop": True, "orderly": True}
    async with whole_cluster(tmp_path, group=SHORT) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await declare(mq, 1, HELD, "g")
        async with client.subscribe("jobs", **join) as inbox:
            worker = Worker(client, inbox, await receive(inbox))
            inbox.stop()
            worker.kill()
            node = cluster.nodes["n0"]
            await pass_traffic(node)
            assert node.group.log_position > 0
            if how == "moved":
                await move(node, "jobs")
                await wait_until(lambda: not list(node.state.tables.pop_leases), what="the end of the lease")
            await cluster.kill("n0")
            await cluster.start("n0")
            async with mq.subscribe("jobs", **join) as other:
                await redelivery_s(other)
            worker.resume()


async def test_a_consumer_that_dies_with_its_only_broker_has_the_invisible_time(tmp_path):
    async with working(tmp_path, through="follower", invisible_time=10) as (worker, other, cluster):
        worker.pause()
        await cluster.kill(cluster.entry)
        assert 10 < await redelivery_s(other) < 14


async def test_a_connection_that_a_stopping_node_loses_is_no_sign_of_death(tmp_path):
    async with working(tmp_path, through="follower", invisible_time=10) as (worker, other, cluster):
        cluster.nodes[cluster.entry].broker.health.is_stopping = True
        worker.kill()
        assert 10 < await redelivery_s(other) < 14


async def test_a_consumer_that_pauses_for_too_long_loses_its_message_and_learns_that(tmp_path):
    async with working(tmp_path, 1, max_pause=40) as (worker, other, _):
        worker.pause()
        assert 40 < await redelivery_s(other) < 40 + 22
        worker.resume()
        await wait_until(lambda: not worker.message._ticket.source.holds(worker.message.raw))


async def test_a_paused_consumer_keeps_its_message_if_one_of_its_connections_ends(tmp_path):
    async with working(tmp_path, invisible_time=3) as (worker, other, cluster):
        worker.pause()
        worker.attachments.close(cluster.address(await cluster.leader()))
        await assert_kept(worker, other, 10)


async def test_a_running_consumer_keeps_its_message_if_all_its_connections_end(tmp_path):
    async with working(tmp_path, 1) as (worker, other, _):
        worker.kill()
        worker.resume()
        await assert_kept(worker, other, 5)


async def test_a_stalled_connection_stays_open_until_a_new_one_has_replaced_it(tmp_path, monkeypatch):
    async def unreachable(*_arguments):
        await trio.sleep(3)
        raise ConnectFailed("timed out")

    async with working(tmp_path, 1) as (worker, other, _):
        (address,) = worker.attachments.connected_addresses()
        stalled = worker.attachments.connection(address)
        monkeypatch.setattr(stalled._stream, "_send", len)  # nothing arrives, as during TCP's backoff
        with monkeypatch.context() as outage:
            outage.setattr(worker.attachments, "_dial", unreachable)
            await trio.sleep(20)
            assert not stalled.is_closed
        await trio.sleep(4)
        assert stalled.is_closed
        worker.pause()
        await assert_kept(worker, other, 60)


async def test_a_running_consumer_that_cannot_attach_keeps_its_message(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.pop.owners.POP_OWNERS", 0)
    async with working(tmp_path, 1, invisible_time=3) as (worker, other, _):
        assert await other.receive(timeout=15) is None
        worker.pause()
        assert await redelivery_s(other) < 5


async def test_messages_are_renewed_while_a_member_is_too_old_for_owners(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger.group.RaftGroup.older_members", lambda _, version: ["n9"] if version > 5 else [])
    async with working(tmp_path, 1, invisible_time=3) as (worker, other, cluster):
        assert not list(cluster.nodes["n0"].broker.state.tables.pop_leases)
        assert await other.receive(timeout=15) is None
        worker.pause()
        assert await redelivery_s(other) < 4


@pytest.mark.parametrize(
    ("orderly", "error", "attempts"), [(False, ConnectionLost, 0), (True, ConnectionLost, 0), (False, PullFailed, 1)]
)
async def test_the_messages_of_a_failed_response_are_redelivered(tmp_path, monkeypatch, orderly, error, attempts):
    pop = pop_member.pop

    async def fail_once(*arguments, **options):
        if await pop(*arguments, **options):
            monkeypatch.undo()
            raise error("no response")
        return []

    monkeypatch.setattr(pop_member, "pop", fail_once)
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=True, orderly=orderly) as inbox:
            assert await redelivery_s(inbox, attempts=attempts) < 4


async def test_a_response_that_is_still_on_its_way_keeps_its_messages(tmp_path, monkeypatch):
    pop = pop_member.pop

    async def delay(*arguments, **options):
        found = await pop(*arguments, **options)
        await trio.sleep(5 if found else 0)
        return found

    monkeypatch.setattr(pop_member, "pop", delay)
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=True, invisible_time=4) as inbox:
            await redelivery_s(inbox, attempts=0)
            assert await inbox.receive(timeout=15) is None


async def test_an_ordered_pop_that_arrives_after_its_retry_takes_nothing(tmp_path, monkeypatch):
    pop, abandoned, late = pop_member.pop, [], []

    async def overtake(*arguments, **options):
        if arguments[3] != "jobs" or late:
            return await pop(*arguments, **options)
        if not abandoned:
            abandoned.append(options | {"suspend_s": 0})
            raise ConnectionLost("no response")
        found = await pop(*arguments, **options)
        late.append(await pop(*arguments, **abandoned[0]))
        return found

    monkeypatch.setattr(pop_member, "pop", overtake)
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=True, orderly=True) as inbox:
            message = await receive(inbox)
            assert late == [[]] and await inbox.receive(timeout=15) is None
            message.ack()


async def test_an_ordered_batch_starts_no_retry_that_was_lost_during_an_earlier_one(tmp_path):
    async with whole_cluster(tmp_path, 1) as (mq, _namesrv, _cluster):
        await mq.admin.create_topic("jobs", queues=1)
        for body in "012":
            await mq.send("jobs", body)
        calls = []
        async with mq.subscribe("jobs", group="g", start="first", pop=True, orderly=True) as inbox:

            async def handle(batch):
                calls.append([each._ticket.source.holds(each.raw) for each in batch])
                if len(calls) == 2:  # the first pop takes only one message
                    raise LookupError
                if len(calls) == 3:
                    for popped in list(inbox._membership._batches.values()):
                        inbox._membership._give_up(popped, list(popped.leases))
                if len(calls) == 4:
                    inbox.stop()

            await inbox.run_batches(handle, max_messages=2, max_wait=5)
        assert calls[:3] == [[True], [True, True], [True]] and all(calls[3])


async def test_a_checkpoint_keeps_the_owners(tmp_path):
    async with working(tmp_path, 1) as (_, _, cluster):
        leases, restored = cluster.nodes["n0"].broker.state.tables.pop_leases, PopLeases()
        restored.restore(leases.snapshot())
        (token,) = leases.owners()
        assert [lease.owner for lease in restored.of_owner(token)] == [lease.owner for lease in leases]
        assert not restored.unowned()


async def test_a_client_without_pop_consumers_keeps_no_extra_connection(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1)
        pool, presence = mq._instance.attachments._pool, cluster.nodes["n0"].broker.owner_presence
        assert not pool.connected_addresses()
        async with mq.subscribe("jobs", group="g", start="first", pop=True) as inbox:
            (await receive(inbox)).ack()
            assert pool.connected_addresses() and presence._counts.total() == 1
        await wait_until(lambda: not pool.connected_addresses() and not presence._counts)
        assert not presence._attached and not presence._tokens


@pytest.mark.parametrize("owners", ['{"": 1}', '{"o": 0}', '{"o": 1e9}', '{"%s": 1}' % ("o" * 65), "[]"])
def test_an_invalid_attachment_is_rejected(tmp_path, owners):
    rig, body = ProcessorRig(tmp_path), f'{{"owners": {owners}, "unreachable_s": 30}}'.encode()
    response = rig.ask(RequestCode.ATTACH_OWNERS, body=body, conn=RigConnection())
    assert response.code != ResponseCode.SUCCESS and "invalid request body" in response.remark


async def test_max_pause_needs_a_pop(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        with pytest.raises(quorate.InvalidArgument, match="max_pause is for messages that are popped"):
            async with mq.subscribe("jobs", group="g", max_pause=5):
                pass
