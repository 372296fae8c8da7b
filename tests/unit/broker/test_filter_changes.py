"""No task of a work queue is skipped while the members of its group have different filters."""

import json

import trio

import quorate
from broker.consume.subscribers import ROLLBACK_S
from quorate.remoting.codes import PULL_SUSPEND, RequestCode, ResponseCode
from tests.support.client.jobs import WORK, declare, expired, finish_all, send_tagged, work
from tests.support.client.whole_cluster import whole_cluster


def queue(number):
    return quorate.MessageQueue("jobs", "broker-a", number)


async def test_a_deploy_widens_the_filter_while_the_old_member_works(tmp_path):
    got = []
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g", queues=2)
        for number in range(2):
            for tag in ["mail", "video", "video", "video", "mail"]:
                await mq.send("jobs", tag, tag=tag, queue=queue(number))
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            async with mq.subscribe("jobs", group="g", filter="mail") as inbox:
                running = []
                while (message := await inbox.receive(timeout=2)) is not None:
                    running.append(message)
                nursery.start_soon(work, other, "mail || video", {}, got)
                await trio.sleep(10)  # the old member's tasks take 10 s
                for message in running:
                    await message.ack()
                await trio.sleep(6)
            await trio.sleep(60)
            nursery.cancel_scope.cancel()
        assert got.count(b"video") == 6


async def test_a_new_leader_still_leaves_the_other_member_its_tasks(tmp_path):
    got = []
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            assert await finish_all(other, "g", filter="video", pop=True) == []
            nursery.start_soon(work, mq, "mail", {"pop": True}, got)
            await send_tagged(mq, *["video"] * 5)
            await trio.sleep(2)
            await cluster.kill(await cluster.leader())
            await cluster.leader()
            await trio.sleep(15)
            videos = await finish_all(other, "g", filter="video", pop=True)
            nursery.cancel_scope.cancel()
        assert len(videos) == 5, await expired(mq)


async def test_a_stopped_pop_does_not_spin_on_cold_reads(tmp_path, monkeypatch):
    got, reads = [], []
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        group = cluster.nodes["n0"].group
        read_cold = group.read_cold

        async def slow(*part):
            reads.append(part)
            await trio.sleep(0.02)
            return await read_cold(*part)

        assert await finish_all(mq, "g", filter="video", pop=True) == []
        await send_tagged(mq, "video")
        monkeypatch.setattr(group, "read_cached", lambda *_: None)  # a file system without RWF_NOWAIT
        monkeypatch.setattr(group, "read_cold", slow)
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            nursery.start_soon(work, other, "mail", {"pop": True}, [])
            await trio.sleep(2)
            nursery.start_soon(work, mq, "video", {"pop": True}, got)
            await trio.sleep(20)
            nursery.cancel_scope.cancel()
        assert (got, len(reads) < 50) == ([b"video"], True), len(reads)


async def test_a_waiting_stock_pull_ends_when_its_member_changes_its_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g", queues=2)
        remoting, address, results = mq._instance.remoting, cluster.address("n0"), {}

        async def call(code, fields, body=b""):
            return await remoting.invoke(address, remoting.request(code, fields, body), 30)

        async def beat(expression, version):
            data = {"topic": "jobs", "subString": expression, "subVersion": version, "expressionType": "TAG"}
            consumer = {
                "groupName": "g",
                "consumeType": "CONSUME_PASSIVELY",
                "messageModel": "CLUSTERING",
                "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET",
                "subscriptionDataSet": [data],
            }
            body = json.dumps({"clientID": "java", "consumerDataSet": [consumer], "producerDataSet": []})
            assert (await call(RequestCode.HEART_BEAT, {}, body.encode())).code == ResponseCode.SUCCESS

        async def pull(number, version, wait_ms):
            results[number] = await call(
                RequestCode.PULL_MESSAGE,
                {
                    "consumerGroup": "g",
                    "topic": "jobs",
                    "queueId": number,
                    "queueOffset": 0,
                    "maxMsgNums": 32,
                    "sysFlag": PULL_SUSPEND,
                    "commitOffset": 0,
                    "suspendTimeoutMillis": wait_ms,
                    "subVersion": version,
                    "expressionType": "TAG",
                },
            )

        await beat("mail", 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pull, 0, 1, 15_000)
            await trio.sleep(1)
            await beat("mail || video", 2)  # Java: consumer.subscribe(...) while it runs
            await pull(1, 2, 100)
            await mq.send("jobs", "video", tag="video", queue=queue(0))
        assert results[0].code == ResponseCode.SUBSCRIPTION_NOT_LATEST


async def test_an_old_member_that_reconnects_does_not_become_the_newest(tmp_path):
    got = []
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g", queues=2)
        env = mq._instance.env
        async with (
            quorate.connect(namesrv, env=env) as old,
            quorate.connect(namesrv, env=env) as new,
            trio.open_nursery() as nursery,
        ):
            for member in ((old, "mail"), (new, "mail || video")):
                nursery.start_soon(work, *member, {}, got)
                await trio.sleep(5)
            group = cluster.nodes["n0"].broker.clients.consumer_group("g")
            next(iter(group.members)).close("test")  # the old member's connection breaks
            await trio.sleep(35)
            for number in range(6):
                await mq.send("jobs", "video", tag="video", queue=quorate.MessageQueue("jobs", "broker-a", number % 2))
            outcome = await expired(mq), len(got)
            nursery.cancel_scope.cancel()
        assert outcome == ({"g": 0}, 3)


async def test_a_new_leader_serves_the_former_filter_only_once_the_present_one_has_had_time_to_return(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        for used in ("mail", "mail || video"):
            await finish_all(mq, "g", filter=used)
        await cluster.kill(await cluster.leader())
        await send_tagged(mq, "video", "mail")
        assert await finish_all(mq, "g", filter="mail") == []
        assert len(await finish_all(mq, "g", filter="mail || video")) == 2
        await send_tagged(mq, "mail")
        async with mq.subscribe("jobs", group="g", filter="mail") as inbox:  # the deploy is rolled back
            assert await inbox.receive(timeout=2 * ROLLBACK_S) is not None
