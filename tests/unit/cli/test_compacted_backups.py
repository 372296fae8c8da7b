"""Backups and offline tools include the retained files of a compacted log."""

import json
from contextlib import asynccontextmanager, closing, nullcontext
from functools import partial
from pathlib import Path

import pytest
import trio

import quorate
from dledger.store.format import Format
from dledger.store.incoming import encode_manifest
from dledger.store.log_store import LogStore
from dledger.store.retained import RetainedFile, RetainedWriter
from dledger.tools.backup import BackupUnusable, read_backup, restore_folder, retained_path
from quorate.cli.backup_bucket import StoredBackup
from quorate.cli.backup_copy import _Copy, choose_source
from quorate.cli.exits import CHECK_FAILED, Failure
from quorate.cluster.raft_groups import NodeView
from quorate.runtime.files import RealFile, RealFiles
from quorate.runtime.system.bucket import StoredObject
from tests.support.broker.compaction import (
    NO_WINDOW,
    after_scans,
    compact,
    flip_byte,
    read_all,
    retained_files,
    send_among_garbage,
)
from tests.support.broker.memory import node_config
from tests.support.broker.small_disks import PART, fill_to, interleave, leader_and_follower, small_disks
from tests.support.broker.trims import SMALL, store
from tests.support.cli import invoke, invoke_async
from tests.support.client.jobs import HELD, isolated
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import test_env
from tests.support.formats import unpack
from tests.support.trees import TESTS

SAMPLES = TESTS / "formats" / "v7"
SAMPLE_CONFIG = node_config("", ("127.0.0.1", 1), {"n0": ("127.0.0.1", 2)}, **SMALL).group
URL = "s3://backups/shop"
DAMAGE = {
    "block": partial(flip_byte, offset=500),
    "trailer": partial(flip_byte, offset=-20),
    "missing": Path.unlink,
}


class MemoryBucket:
    url, keeps_versions = URL, False

    def __init__(self):
        self.stored = {}
        self.get, self.put, self.delete = self.stored.__getitem__, self.stored.__setitem__, self.stored.pop

    def objects(self, folder):
        return {key: StoredObject(len(data), 0.0) for key, data in self.stored.items() if key.startswith(folder)}

    def retained(self):
        return sorted(key.rpartition("/")[2].partition(".")[0] for key in self.stored if "/retained/" in key)


@asynccontextmanager
async def compacted(folder, brokers=1):
    """Yield a client, a function that takes a backup, the brokers, and the bodies in their retained files."""
    async with whole_cluster(folder, brokers, group=SMALL, **NO_WINDOW) as (mq, namesrv, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await mq.admin.create_topic("audit", queues=1)
        bodies = await send_among_garbage(mq, leader, "audit", 12)
        await compact(mq, leader, *cluster.nodes.values())
        yield mq, lambda to, *flags: invoke_async("backup", str(to), "-n", namesrv, "--json", *flags), cluster, bodies


def restore(source, folder, config, stored=None):
    identity = Format(
        cluster=config.cluster,
        cluster_uuid=config.effective_cluster_uuid,
        group=config.group,
        group_uuid=config.group_uuid,
        node_id="n0",
        segment_bytes=config.segment_bytes,
    )
    restore_folder(test_env(folder), f"{source}/groups/broker-a", f"{folder}/n0/raft", identity, stored=stored)


async def restored_bodies(source, folder, config, stored=None):
    """Start a broker from a backup, and return the messages that it serves."""
    restore(source, folder, config, stored)
    async with whole_cluster(folder, group=SMALL) as (mq, _, cluster):
        await cluster.nodes["n0"].registration.routed.wait()
        assert len(await mq.admin.query_by_key("audit", "k7")) == 1
        return await read_all(mq, "audit")


def format_of(folder):
    return json.loads(invoke("backup", "verify", str(folder), "--json").stdout)["format"]


async def test_a_backup_that_is_taken_during_compaction_is_restored(tmp_path, monkeypatch):
    """One file is being put into place when the backup begins, and more garbage appears while it is copied."""
    replace, chunk, is_replacing = LogStore._replace, _Copy._chunk, trio.Event()

    async def replace_slowly(*arguments):
        is_replacing.set()
        await trio.sleep(1)
        return await replace(*arguments)

    async def copy_slowly(*arguments, **where):
        await trio.sleep(10)
        return await chunk(*arguments, **where)

    async with compacted(tmp_path) as (mq, back_up, cluster, bodies), trio.open_nursery() as nursery:
        node = cluster.nodes["n0"]
        bodies += await send_among_garbage(mq, node, "audit", 12, first=12)
        monkeypatch.setattr(LogStore, "_replace", replace_slowly)
        monkeypatch.setattr(_Copy, "_chunk", copy_slowly)
        await mq.admin.purge_topic("garbage")
        await is_replacing.wait()
        nursery.start_soon(back_up, tmp_path / "saved")
        await trio.sleep(5)
        await send_among_garbage(mq, node, "other", 12)
        await mq.admin.purge_topic("garbage")
    assert format_of(tmp_path / "saved") == 3
    assert await restored_bodies(tmp_path / "saved", tmp_path / "new", node.config.group) == bodies


async def test_the_recorded_formats_are_read_and_written_unchanged(tmp_path):
    unpack(SAMPLES / "compacted-backup.tar.xz", tmp_path / "saved")
    files, group = test_env(tmp_path).files, tmp_path / "saved/groups/broker-a"
    _backup, manifest = read_backup(files, str(group))
    assert format_of(tmp_path / "saved") == format_of(group) == 3
    assert encode_manifest(manifest) == (group / "manifest").read_bytes()
    info = manifest.retained[0]
    writer = RetainedWriter(files, str(tmp_path), info.start, info.end)
    with closing(RetainedFile.open(files, retained_path(str(group), info))) as file:
        writer.add(each for number in range(len(file)) for each in file.block(number))
    writer.finish(info.index)
    assert files.read_bytes(writer.path) == files.read_bytes(file.path)
    writer.discard()

    bodies = await restored_bodies(tmp_path / "saved", tmp_path / "new", SAMPLE_CONFIG)
    assert bodies == [b"%d" % number * 50 for number in range(24)]
    assert (tmp_path / "new/n0/raft/base").read_bytes() == (SAMPLES / "base").read_bytes()

    flip_byte(Path(file.path), 500)
    assert "was altered" in invoke("backup", "verify", str(tmp_path / "saved")).stderr
    assert f"{file.path} is damaged" in invoke("backup", "verify", str(group)).stderr
    assert invoke("restore", str(group), "--data", str(tmp_path / "data")).exit_code == CHECK_FAILED


async def test_a_restore_reads_no_file_whole_and_starts_the_writeback_of_each_file(tmp_path, monkeypatch):
    unpack(SAMPLES / "compacted-backup.tar.xz", tmp_path / "saved")
    whole, started, synced, read_bytes = [], [], [], RealFiles.read_bytes
    monkeypatch.setattr(RealFiles, "read_bytes", lambda files, path: whole.append(path) or read_bytes(files, path))
    monkeypatch.setattr(RealFile, "advise", lambda file, *_: started.append(file.path))
    monkeypatch.setattr(RealFile, "sync_now", lambda file: synced.append(file.path))
    restore(tmp_path / "saved", tmp_path / "new", SAMPLE_CONFIG)

    def of_log(paths):
        return [path for path in paths if Path(path).parent.name in ("log", "retained")]

    assert not of_log(whole)
    assert len(started) > 1 and sorted(started) == sorted(of_log(synced))


@pytest.mark.parametrize("part", ["log", "retained"])
@pytest.mark.parametrize(
    ("damage", "problem"),
    [(DAMAGE["block"], "is damaged"), (Path.unlink, "is missing"), (lambda path: path.write_text("ab"), "has 2 bytes")],
)
async def test_a_restore_installs_nothing_from_a_damaged_backup_and_can_be_repeated(tmp_path, part, damage, problem):
    unpack(SAMPLES / "compacted-backup.tar.xz", tmp_path / "saved")
    path = min((tmp_path / "saved/groups/broker-a" / part).iterdir())
    content = path.read_bytes()
    damage(path)
    with pytest.raises(BackupUnusable, match=problem):
        restore(tmp_path / "saved", tmp_path / "new", SAMPLE_CONFIG)
    assert [each.name for each in (tmp_path / "new/n0/raft").iterdir()] == ["incoming"]
    path.write_bytes(content)
    assert len(await restored_bodies(tmp_path / "saved", tmp_path / "new", SAMPLE_CONFIG)) == 24


async def test_a_client_that_would_omit_retained_files_is_refused_only_if_there_are_any(tmp_path):
    async with compacted(tmp_path) as (mq, back_up, cluster, _bodies):
        with pytest.raises(quorate.RequestRefused, match=r"use Quorate 0\.6\.0"):
            await mq.admin.raft.backup_manifest(cluster.address("n0"))
        await mq.admin.purge_topic("audit")
        await after_scans(lambda: not retained_files(cluster.nodes["n0"]))
        assert "retained_span" not in (await mq.admin.raft.backup_manifest(cluster.address("n0")))["base"]
        await back_up(tmp_path / "saved")
    assert (format_of(tmp_path / "saved"), format_of(tmp_path / "saved/groups/broker-a")) == (2, 1)


@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_damaged_retained_file_fails_the_backup_and_the_offline_check(tmp_path, damage):
    def check():
        result = invoke("log", "verify", str(tmp_path / "n0"), "--json")
        document = json.loads(result.stdout)
        return result.exit_code, document["is_whole"], [bool(each["problem"]) for each in document["retained_files"]]

    def contents():
        return {path: path.read_bytes() for path in tmp_path.glob("n0/raft/*/*")}

    async with compacted(tmp_path) as (_mq, back_up, cluster, _bodies):
        first, *others = retained_files(cluster.nodes["n0"])
        await cluster.kill("n0")
        assert check() == (0, True, [False] * (1 + len(others)))
        assert f"retained files: {1 + len(others)}," in invoke("log", "stats", str(tmp_path / "n0")).stdout
        DAMAGE[damage](first)
        (first.parent / "unfinished.new").write_bytes(b"a start deletes this")
        before = contents()
        assert check() == (CHECK_FAILED, False, [True] + [False] * len(others))
        assert "DAMAGED: positions 0 to" in invoke("log", "verify", str(tmp_path / "n0")).stdout
        assert contents() == before
        node = await cluster.start("n0")
        await node.registration.routed.wait()
        with pytest.RaisesGroup(
            pytest.RaisesExc((Failure, quorate.RequestRefused), match="retained file.*another node"),
            allow_unwrapped=True,
            flatten_subgroups=True,
        ):
            await back_up(tmp_path / "saved")
        await trio.sleep(1)
        assert node.group._life.fetch_server.leased_position() is None  # it would delay the repair
    assert not list(tmp_path.rglob("backup.json"))


async def test_a_bucket_gets_each_retained_file_once_and_drops_superseded_ones(tmp_path, monkeypatch, capsys):
    bucket = MemoryBucket()
    monkeypatch.setattr("quorate.cli.backup_bucket.Bucket", lambda *_: bucket)
    async with compacted(tmp_path / "old", 3) as (mq, back_up, cluster, bodies):
        name = await cluster.leader()  # which a backup otherwise avoids
        node = cluster.nodes[name]
        await back_up(URL, "--node", name)
        first = bucket.retained()
        assert first == [path.name for path in retained_files(node)]
        with monkeypatch.context() as patch:
            patch.setattr(_Copy, "_retained_file", None)
            capsys.readouterr()
            await back_up(URL)
            assert json.loads(capsys.readouterr().out)["node"] == name
        bodies += await send_among_garbage(mq, node, "audit", 12, first=12)
        await trio.sleep(60)  # the backup's lease ends
        await compact(mq, node)
        await back_up(URL, "--keep", "1")
        assert bucket.retained() == [path.name for path in retained_files(node)]
        assert set(first) - set(bucket.retained())
    assert json.loads(invoke("backup", "verify", URL, "--json").stdout)["format"] == 3
    assert invoke("restore", URL, "--data", str(tmp_path / "data")).exit_code == 0
    assert sorted(path.name for path in tmp_path.glob("data/n2/raft/retained/*")) == bucket.retained()
    stored = StoredBackup(URL, {})
    assert await restored_bodies(stored.folder, tmp_path / "new", node.config.group, stored) == bodies


@pytest.mark.parametrize(
    ("state", "chosen"),
    [
        ({}, "n1"),
        ({"retained_damaged": 1}, "n0"),
        ({"leader_id": None}, "n0"),
        ({"committed_position": (1 << 30) - 1}, "n0"),
    ],
)
def test_the_previous_source_is_preferred_only_while_it_is_intact_and_current(state, chosen):
    common = {"leader_id": "n2", "committed_position": 1 << 30}
    reports = {**common, "node_id": "n0", "commit_index": 1}, {**common, "node_id": "n1", **state}
    assert choose_source([NodeView("", "g", each) for each in reports], 1 << 30, "n1").node_id == chosen


async def test_a_member_without_a_leader_is_backed_up_only_on_request(tmp_path):
    async with whole_cluster(tmp_path / "old", 3, group=SMALL) as (mq, namesrv, cluster):
        leader, name = await leader_and_follower(cluster)
        await mq.admin.create_topic("audit", queues=1)
        await interleave(leader, 2, audit=1)
        await cluster.kill(name)
        await mq.send("audit", "missed")
        for other in list(cluster.nodes):
            await cluster.kill(other)
        await cluster.start(name)
        await trio.sleep(5)  # it registers, and finds no leader
        with pytest.raises(Failure, match="has no leader"):
            await invoke_async("backup", str(tmp_path / "b"), "-n", namesrv, "--group", "broker-a")
        await invoke_async("backup", str(tmp_path / "b"), "-n", namesrv, "--node", name)


def test_the_leader_is_preferred_to_a_follower_that_is_cut_off():
    leader = {"node_id": "n0", "leader_id": "n0", "ready": True, "commit_index": 9}
    reports = leader, {"node_id": "n1", "commit_index": 1}
    assert choose_source([NodeView("", "g", each) for each in reports], 0, None).node_id == "n0"


@pytest.mark.parametrize("lag", ["batch", "full disk", "partition"])
async def test_a_backup_has_all_acknowledged_messages_although_its_last_source_lags(tmp_path, monkeypatch, capsys, lag):
    bucket, foreign = MemoryBucket(), small_disks(monkeypatch)
    monkeypatch.setattr("quorate.cli.backup_bucket.Bucket", lambda *_: bucket)
    async with compacted(tmp_path / "old", 3) as (mq, back_up, cluster, _bodies):
        leader, name = await leader_and_follower(cluster)
        await mq.admin.create_topic("audit", attributes=HELD)
        await back_up(URL, "--node", name)
        if lag == "full disk":
            fill_to(foreign, cluster.nodes[name], 1.2)
        with isolated(cluster, name) if lag == "partition" else nullcontext():
            await store(leader, "audit", 30 if lag == "full disk" else 1, nbytes=PART)
            capsys.readouterr()
            await back_up(URL)
        source, bodies = json.loads(capsys.readouterr().out)["node"], await read_all(mq, "audit")
    stored = StoredBackup(URL, {})
    assert await restored_bodies(stored.folder, tmp_path / "new", leader.config.group, stored) == bodies
    assert (source == name) == (lag == "batch")


async def test_a_raft_group_that_is_down_keeps_its_backups_until_it_is_forgotten(tmp_path, monkeypatch):
    bucket = MemoryBucket()
    monkeypatch.setattr("quorate.cli.backup_bucket.Bucket", lambda *_: bucket)
    async with whole_cluster(tmp_path / "a") as (mq, namesrv, cluster), second_raft_group(tmp_path, namesrv) as other:
        back_up = partial(invoke_async, "backup", URL, "-n", namesrv, "--keep", "1", "--strict")
        await after_scans(lambda: cluster.nodes["n0"].state.tables.raft_groups.names)
        await back_up()
        before = bucket.stored.copy()
        await other.kill("n0")
        while "broker-b" in (await mq.admin.cluster()).broker_addr_table:
            await mq.clock.sleep(0.1)
        for flags in ((), ("--node", "n0")):
            with pytest.raises(Failure, match="broker-b is down"):
                await back_up(*flags)
        assert bucket.stored == before
        await invoke_async("backup", str(tmp_path / "part"), "-n", namesrv, "--group", "broker-a")
        await invoke_async("raft", "forget", "broker-b", "-n", namesrv)
        await back_up()


@pytest.fixture
def bucket(monkeypatch):
    bucket = MemoryBucket()
    monkeypatch.setattr("quorate.cli.backup_bucket.Bucket", lambda *_: bucket)
    return bucket


async def replace_segments(mq, cluster):
    await trio.sleep(60)  # the last backup's lease ends
    await compact(mq, cluster.nodes["n0"])


async def test_a_cluster_that_was_formatted_again_prunes_only_its_own_backups(tmp_path, bucket, capsys):
    async with compacted(tmp_path / "old") as (mq, back_up, cluster, _bodies):
        await back_up(URL)
    old = set(bucket.stored)
    async with compacted(tmp_path / "new") as (mq, back_up, cluster, _bodies):
        for deleted in (0, 1):
            await mq.admin.create_topic(f"topic{deleted}")
            await mq.admin.create_group(f"group{deleted}")
            await replace_segments(mq, cluster)
            capsys.readouterr()
            await back_up(URL, "--keep", "1")
            result = json.loads(capsys.readouterr().out)
            assert old <= set(bucket.stored)
            assert result["deleted_backups"] == deleted
            assert "may be of another cluster" in result["warnings"][0]


@pytest.mark.parametrize("has_epoch", [False, True])
async def test_a_restored_cluster_prunes_no_backup_that_is_newer_than_its_source(tmp_path, bucket, has_epoch):
    async with compacted(tmp_path / "old") as (mq, back_up, cluster, _bodies):
        if has_epoch:
            await cluster.kill("n0")
            await (await cluster.start("n0")).registration.routed.wait()
        await back_up(URL)
        source = StoredBackup(URL, {})
        await mq.send("audit", "only in the second backup")
        await back_up(URL)
        restore(source.folder, tmp_path / "new", cluster.nodes["n0"].config.group, source)
    second = max(bucket.objects("backups"))
    async with whole_cluster(tmp_path / "new", group=SMALL, **NO_WINDOW) as (mq, namesrv, cluster):
        await replace_segments(mq, cluster)
        await invoke_async("backup", URL, "-n", namesrv, "--keep", "1")
    assert sorted(bucket.objects("backups"))[:-1] == [second]


async def test_the_backups_of_a_node_that_reports_no_history_are_pruned_while_they_overlap(
    tmp_path, bucket, monkeypatch
):
    monkeypatch.setattr("quorate.cli.backup_bucket.BucketWriter.write_history", lambda *_: None)
    async with compacted(tmp_path) as (mq, back_up, cluster, _bodies):
        for _ in range(2):
            await mq.send("audit", "more")
            await back_up(URL, "--keep", "1")
        assert len(bucket.objects("backups")) == 1
        await replace_segments(mq, cluster)
        await back_up(URL, "--keep", "1")
        assert len(bucket.objects("backups")) == 2
