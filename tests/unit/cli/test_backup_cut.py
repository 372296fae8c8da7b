"""A backup of several Raft groups loses no message that moves between them."""

import json
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

import quorate
from dledger.store.format import Format
from dledger.tools.backup import restore_folder, verify_backup
from quorate.cli import backup_copy, backup_cut
from quorate.cli.exits import Failure
from quorate.cluster.raft_groups import GroupView, NodeView, RaftReport
from quorate.remoting.codes import RequestCode
from tests.support.broker.compaction import NO_WINDOW, compact, send_among_garbage
from tests.support.broker.trims import SMALL
from tests.support.cli import invoke_async
from tests.support.client.jobs import WORK, declare, receive, send_retry
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import test_env


@asynccontextmanager
async def two_groups(folder, brokers=1, **settings):
    async with (
        whole_cluster(folder, brokers, **settings) as (mq, namesrv, first),
        second_raft_group(folder, namesrv) as second,
    ):
        yield mq, partial(invoke_async, "backup", str(folder / "saved"), "-n", namesrv, "--json"), first, second


def restore(saved, folder, cluster):
    config, part = cluster.configs["n0"].group, cluster.configs["n0"].broker_name
    same = {name: getattr(config, name) for name in ("cluster", "group", "group_uuid", "segment_bytes")}
    identity = Format(cluster_uuid=config.effective_cluster_uuid, node_id="n0", **same)
    restore_folder(test_env(folder), f"{saved}/groups/{part}", f"{folder}/n0/raft", identity)


@pytest.mark.parametrize(
    "step",
    [(backup_copy._Copy, "checkpoint"), (backup_cut, "view_node"), (backup_copy._Copy, "log")],
    ids=lambda step: step[1],
)
async def test_a_retry_that_moves_between_the_steps_of_two_groups_is_restored(tmp_path, monkeypatch, step):
    real, moved = getattr(*step), trio.Event()

    async def then_move(*arguments, **options):
        if "broker-b" in arguments:
            await moved.wait()
        result = await real(*arguments, **options)
        if not moved.is_set():
            await send_retry(mq, first)
            commit = {"consumerGroup": "g", "topic": "jobs", "queueId": 0, "commitOffset": 1}
            await mq.admin.call(second.address("n0"), RequestCode.UPDATE_CONSUMER_OFFSET, commit)
            moved.set()
        return result

    async with two_groups(tmp_path) as (mq, back_up, first, second):
        await declare(mq, 0, WORK, "g")
        await mq.send("jobs", "0", queue=quorate.MessageQueue("jobs", "broker-b", 0))
        monkeypatch.setattr(*step, then_move)
        await back_up("--strict")
    assert moved.is_set()
    restore(tmp_path / "saved", tmp_path / "new", first)
    restore(tmp_path / "saved", tmp_path / "new/b", second)
    async with two_groups(tmp_path / "new") as (mq, *_), mq.subscribe("jobs", group="g") as inbox:
        assert (await receive(inbox, within_s=60)).body == b"0"


async def test_a_backup_without_a_consistent_cut_has_a_warning(tmp_path, monkeypatch, capsys):
    real = backup_cut.map_all

    async def after_a_dead_letter(*arguments):
        await send_retry(mq, first, attempts=4)
        return await real(*arguments)

    async with two_groups(tmp_path) as (mq, back_up, first, _second):
        await declare(mq, 0, WORK, "g")
        monkeypatch.setattr(backup_cut, "map_all", after_a_dead_letter)
        with pytest.raises(Failure, match="may lack retries"):
            await back_up("--strict")
        await back_up()
    assert "may lack retries" in capsys.readouterr().out
    assert json.loads((tmp_path / "saved/backup.json").read_text())["warnings"]


async def test_a_follower_keeps_its_files_until_a_cut_in_a_much_later_segment(tmp_path, monkeypatch):
    cuts = []

    async def cut_late(*arguments):
        await mq.admin.purge_topic("garbage")
        await trio.sleep(25)
        await send_among_garbage(mq, leader, "audit", 6)
        cuts.append(await backup_cut.try_cut(*arguments))
        return cuts[-1] if len(cuts) > 3 else {}

    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, namesrv, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await mq.admin.create_topic("audit", queues=1)
        await send_among_garbage(mq, leader, "audit", 12)
        await compact(mq, leader, *cluster.nodes.values())
        monkeypatch.setattr(backup_copy, "try_cut", cut_late)
        async with second_raft_group(tmp_path, namesrv):
            await invoke_async("backup", str(tmp_path / "saved"), "-n", namesrv, "--strict")
    assert cuts[-1]["broker-a"] - cuts[0]["broker-a"] > leader.config.group.segment_bytes
    for name, end in cuts[-1].items():
        assert verify_backup(test_env(tmp_path).files, f"{tmp_path}/saved/groups/{name}").end_position == end


@pytest.mark.parametrize(("terms", "is_valid"), [((1, 1), True), ((1,), False), ((1, 2, 2), False)])
def test_a_cut_needs_a_majority_in_the_term_of_the_leader(terms, is_valid):
    leader = RaftReport(ready=True, term=1, members=("n0", "n1", "n2"))
    nodes = tuple(NodeView("", "g", {"node_id": f"n{number}", "term": term}) for number, term in enumerate(terms))
    assert backup_cut.is_undisturbed(leader, leader, GroupView("g", nodes)) == is_valid
