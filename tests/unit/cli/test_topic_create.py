"""`quorate topic create` for a topic that exists."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import quorate
from quorate._admin.topics import TopicAdmin
from quorate.access.config import AccessMode
from quorate.cluster.checkup import hold_findings
from quorate.remoting.codes import PERM_READ, PERM_WRITE
from tests.support.broker.node_rig import cluster_of
from tests.support.broker.secured import user
from tests.support.cli import invoke_async
from tests.support.client.jobs import fill, receive
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import wait_until
from tests.support.grpc.rig import grpc_rig


async def create(
    namesrv: str, capsys: pytest.CaptureFixture[str], queues: int | None = None, *, as_json: bool = False
) -> str:
    capsys.readouterr()
    flags = [f"--queues={queues}"] * bool(queues) + ["--json"] * as_json
    await invoke_async("topic", "create", "jobs", "-n", namesrv, *flags)
    return capsys.readouterr().out


async def queues_of(mq: quorate.Client) -> tuple[int, int]:
    """Ask a name server, because `Admin.route` reuses a very recent route."""
    groups = (await mq.admin._routed_queues("jobs")).values()
    return sum(each.read_queue_nums for each in groups), sum(each.write_queue_nums for each in groups)


async def test_the_queues_of_an_existing_topic_change_only_on_request(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        assert await create(namesrv, capsys) == "topic jobs, 4 queues per Raft group\n"
        await create(namesrv, capsys, 8)
        assert await create(namesrv, capsys) == "topic jobs already exists, 8 queues per Raft group\n"
        async with cluster_of(1, tmp_path / "b", (namesrv,), broker_name="broker-b") as (other, _):
            registered = []
            other.nodes[await other.leader()].registration.when_registered(lambda: registered.append(True))
            await wait_until(lambda: bool(registered))
            assert "not in broker-b yet; `quorate topic create jobs --queues 8" in await create(namesrv, capsys)
            assert await queues_of(mq) == (8, 8)


@pytest.mark.parametrize("pop", [False, True])
async def test_a_new_group_reads_the_removed_queues(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], pop: bool
) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await fill(mq, 8, queues=4)
        assert "broker-a keeps 4 queues readable" in await create(namesrv, capsys, 2)
        assert await queues_of(mq) == (4, 2)
        async with mq.subscribe("jobs", group="new", start="first", pop=pop) as inbox:
            assert {int((await receive(inbox)).body) for _ in range(8)} == set(range(8))
        assert json.loads(await create(namesrv, capsys, 2, as_json=True))["read_queues"] == {"broker-a": 4}

        state = cluster.nodes["n0"].state
        state.trim(state.committed_position)
        assert await create(namesrv, capsys, 2) == "topic jobs, 2 queues per Raft group\n"
        assert await queues_of(mq) == (2, 2)


async def test_a_message_that_arrives_during_the_change_stays_readable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("jobs", queues=4)
        put, late = type(mq.admin)._put_topic, ["late"]

        async def send_and_put(*arguments: Any, **fields: Any) -> None:
            if late:
                await mq.send("jobs", late.pop(), queue=quorate.MessageQueue("jobs", "broker-a", 3))
            await put(*arguments, **fields)

        monkeypatch.setattr(type(mq.admin), "_put_topic", send_and_put)
        await mq.admin.create_topic("jobs", queues=2)
        assert await queues_of(mq) == (4, 2)


@pytest.mark.parametrize("perm", [PERM_READ, PERM_WRITE, 0])
async def test_settings_that_are_not_named_are_kept(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], perm: int
) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("jobs", perm=perm, order=True, message_type="fifo")
        await create(namesrv, capsys, 2)
        config = await mq.admin.topic_config("jobs")
        assert (config.read_queue_nums, config.write_queue_nums) == (2, 2)
        assert (config.perm, config.order, config.attributes) == (perm, True, {"message.type": "FIFO"})


async def test_a_user_who_may_only_change_the_topic_shrinks_it_without_loss(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_ACCESS_KEY", "operator")
    monkeypatch.setenv("QUORATE_SECRET_KEY", "operator-secret")
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        rig.set_users(user("operator", "Create,Update Topic:jobs", "Get Cluster:*"))
        await rig.create_topic("jobs")
        await wait_until(lambda: rig.name_server.routes.route("jobs"))
        await create(rig.broker().config.namesrv[0], capsys, 2)
        config = rig.broker().state.topics.get("jobs")
        assert (config.read_queue_nums, config.write_queue_nums) == (4, 2)


async def test_an_attribute_is_kept_by_other_changes_and_reaches_a_new_raft_group(tmp_path, capsys):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await invoke_async("topic", "create", "jobs", "-n", namesrv, "--max-message-bytes=100")
        async with cluster_of(1, tmp_path / "b", (namesrv,), broker_name="broker-b") as (other, _):
            node = other.nodes[await other.leader()]
            await wait_until(lambda: 0 in node.registration.registered_as.values())
            await create(namesrv, capsys, 8)
            assert node.state.topics.get("jobs").attributes == {"max.message.bytes": "100"}
            await invoke_async("topic", "describe", "jobs", "-n", namesrv)
            assert capsys.readouterr().out.endswith("type mixed, max.message.bytes=100\n")
            with pytest.raises(quorate.QuorateError, match="limit 100B"):
                await mq.send("jobs", bytes(101))


@pytest.mark.parametrize("pop", [False, True])
async def test_queues_are_closed_only_after_they_are_drained(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await fill(mq, 8, queues=8)
        lower = partial(invoke_async, "topic", "create", "jobs", "-n", namesrv, "--read-queues=2")
        with pytest.raises(quorate.InvalidArgument, match="first lower its 8 write queues"):
            await lower()
        await invoke_async("topic", "create", "jobs", "-n", namesrv, "--write-queues=2")
        with pytest.raises(quorate.InvalidArgument, match="nobody has read"):
            await lower()
        async with mq.subscribe("jobs", group="g", start="first", pop=pop) as inbox:
            messages = [await receive(inbox) for _ in range(8)]
            with pytest.raises(quorate.InvalidArgument, match="group g has messages left"):
                await lower()
            assert await queues_of(mq) == (8, 2)
            for message in messages:
                message.ack()
        await lower()
        assert await queues_of(mq) == (2, 2)
        await mq.admin.create_topic("jobs", write_queues=3)
        assert await queues_of(mq) == (3, 3)


async def test_a_new_topic_gets_separate_counts_and_a_permission(tmp_path, capsys):
    async with whole_cluster(tmp_path) as (_, namesrv, _):
        flags = ("--read-queues=6", "--write-queues=3", "--permission=read")
        await invoke_async("topic", "create", "jobs", "-n", namesrv, *flags)
        await invoke_async("topic", "describe", "jobs", "-n", namesrv)
        assert capsys.readouterr().out.endswith("3 queues per Raft group, type mixed, read queues 6, permission read\n")


async def test_a_call_with_attributes_keeps_what_it_does_not_name(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("jobs", queues=8, perm=PERM_READ, order=True, attributes={"max.message.bytes": 9})
        before = await mq.admin.topic_config("jobs")
        for wrong, text in [
            ({"attributes": {"max.message.bytes": -1}}, "max.message.bytes must be 0 to"),
            ({"attributes": {"max_bytes": 1}}, "no attribute 'max_bytes'"),
            ({"write_queues": 0}, "write_queues must be 1 to"),
            ({"read_queues": 9, "write_queues": 10}, "nobody could read"),
        ]:
            with pytest.raises(quorate.InvalidArgument, match=text):
                await mq.admin.create_topic("jobs", **wrong)
        assert await mq.admin.topic_config("jobs") == before
        await mq.admin.create_topic("jobs", attributes={"max.message.bytes": None})
        before.attributes = {}
        assert await mq.admin.topic_config("jobs") == before
        await mq.admin.create_topic("jobs")
        reset = await mq.admin.topic_config("jobs")
        assert (reset.write_queue_nums, reset.perm, reset.order) == (4, PERM_READ | PERM_WRITE, False)


async def test_a_name_server_without_the_route_causes_no_loss_of_queues(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 4, queues=4)

        async def no_route(_admin, _topic):
            return {}

        monkeypatch.setattr(TopicAdmin, "_routed_queues", no_route)
        await mq.admin.create_topic("jobs", queues=2)
        config = cluster.nodes["n0"].state.topics.get("jobs")
        assert (config.read_queue_nums, config.write_queue_nums) == (4, 2)


async def test_describe_shows_the_attributes_that_differ_in_another_raft_group(tmp_path, capsys):
    async with (
        whole_cluster(tmp_path) as (mq, namesrv, _),
        cluster_of(1, tmp_path / "b", (namesrv,), broker_name="broker-b") as (other, _),
    ):
        registered = []
        other.nodes[await other.leader()].registration.when_registered(lambda: registered.append(True))
        await wait_until(lambda: bool(registered))
        await mq.admin.create_topic("jobs", attributes={"hold.unread": True})
        await mq.admin.create_topic("jobs", attributes={"hold.unread": False}, raft_groups=["broker-b"])
        await invoke_async("topic", "describe", "jobs", "-n", namesrv)
        assert capsys.readouterr().out.endswith("hold.unread=true; in broker-b: hold.unread=false\n")


async def test_a_work_queue_and_its_subscription_are_declared(tmp_path, capsys):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await fill(mq, 2)
        await invoke_async("topic", "create", "jobs", "--work-queue", "-n", namesrv)
        await invoke_async("group", "create", "g", "--topic", "jobs", "-n", namesrv)
        assert capsys.readouterr().out.endswith("subscribed to jobs\n")
        assert [(each.group, each.lag) for each in await mq.admin.groups()] == [("g", 2)]
        await invoke_async("group", "delete", "g", "--preview", "-n", namesrv)
        assert "its held topics keep 2 unfinished messages" in capsys.readouterr().out
        with pytest.raises(quorate.InvalidArgument, match="TOOLS_CONSUMER is a system group"):
            await mq.admin.create_group("TOOLS_CONSUMER", topics=["jobs"])


@pytest.mark.parametrize("attribute", ["work.queue", "hold.unread"])
async def test_doctor_warns_of_a_topic_that_a_new_raft_group_does_not_hold(tmp_path, attribute):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("jobs", attributes={attribute: True})
        async with second_raft_group(tmp_path, namesrv):
            await mq.admin.create_topic("plain")
            assert await hold_findings(mq) == []
            await mq.admin._put_topic("broker-b", await mq.admin.topic_config("jobs"), None)  # as mqadmin does
            (finding,) = await hold_findings(mq)
            assert finding.text == f"topic jobs has {attribute} in some Raft groups, but not in broker-b"
            await invoke_async(*finding.next_step.split()[1:], "-n", namesrv)
            assert await hold_findings(mq) == []


async def test_a_hold_is_rejected_while_a_raft_group_would_miss_it(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as second:
        await mq.admin.create_topic("jobs")
        await trio.sleep(10)
        await second.kill("n0")
        await trio.sleep(5)
        with pytest.raises(quorate.QuorateError, match="broker-b is down"):
            await invoke_async("topic", "create", "jobs", "--hold-unread", "-n", namesrv)
