"""Backups to an S3 bucket, and restores from it."""

from __future__ import annotations

import json
import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest

from quorate.cli.backup_bucket import writing
from quorate.runtime.real import real_env
from quorate.runtime.system.bucket import Bucket
from tests.support.cluster.harness import BROKERS, QUORATE, cluster, config_with, quorate, wait_for
from tests.support.env import HANG_S
from tests.support.formats import unpack
from tests.support.object_store import BUCKET, object_store
from tests.support.trees import TESTS

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

SMALL = config_with(segment_bytes=5 << 20)


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    with object_store(tmp_path_factory.mktemp("s3")) as environment:
        yield environment


@pytest.fixture
def s3(variables):
    """Runs a command with the bucket's variables, each followed by a newline as in a secret made from a file."""
    return partial(quorate, environment={name: f"{value}\n" for name, value in variables.items()})


def fill(running, mebibytes):
    quorate("produce", "bulk", "--count", str(mebibytes), "--size", str(1 << 20), "--data", str(running.data))


def test_a_cluster_is_restored_from_its_newest_backup_and_old_ones_are_pruned(tmp_path, s3, variables):
    url, restored = f"{BUCKET}/shop/eu", tmp_path / "restored"
    bucket = Bucket(url, variables)
    with cluster(tmp_path / "data", config=SMALL, secure=True) as running:

        def back_up(*flags):
            return json.loads(s3("backup", url, "--data", str(running.data), "--json", *flags).stdout)

        running.run_json("user", "create", "shop")
        running.run_json("produce", "orders", "first")
        running.run_json("consume", "orders", "--group", "billing", "--count", "1", "--from-start")
        fill(running, 12)
        first = back_up()
        assert first["uploaded_segments"] >= 3
        running.run_json("produce", "orders", "second")
        now_ms = real_env().clock.wall_ms()
        with writing(url, variables, now_ms, 0, []):
            second = back_up("--keep", "1")
        assert (second["uploaded_segments"], second["deleted_backups"]) == (1, 0)
        assert "another backup is running" in second["warnings"][0]
        assert second["bytes"] < 5 << 20
        s3("backup", "verify", first["folder"])
        remote = ("--namesrv", running.namesrv, "--credentials", running.credentials, "--keep", "1")
        assert s3("backup", url, *remote, "--strict", check=False).returncode == 5
        assert "deleted backups: 0" in s3("backup", url, *remote).stdout  # it has no users
        assert "another prefix" in s3("backup", url, *remote, "--group", "broker-a", check=False).stderr
        assert back_up("--keep", "1")["deleted_backups"] == 3
    (index,) = bucket.objects("backups")
    assert len(bucket.objects("data")) == len(json.loads(bytes(bucket.get(index)))["files"])
    assert bucket.objects("running") == {}
    assert "does not exist" in s3("backup", "verify", first["folder"], check=False).stderr
    s3("restore", url, "--config", str(tmp_path / "data.toml"), "--data", str(restored))
    with cluster(restored, config=SMALL, secure=True) as running:
        assert (
            running.run_json("consume", "orders", "--group", "billing", "--count", "1", "--from-start")["body"]
            == "second"
        )
        assert "shop" in {each["user"] for each in running.run_json("user", "list")}
        assert json.loads(s3("backup", url, "--data", str(restored), "--json").stdout)["uploaded_segments"] == 1
    with cluster(tmp_path / "other", config=SMALL) as running:
        refused = s3("backup", url, "--data", str(running.data), "--keep", "1", check=False)
        assert (refused.returncode, "does not continue" in refused.stderr) == (2, True)
    s3("backup", "verify", f"{url}/{index}")


def test_a_compacted_log_is_restored_from_a_bucket_with_its_retained_files(tmp_path, s3, variables):
    url, restored, bodies = f"{BUCKET}/compacted", tmp_path / "restored", [f"audit-{at}" for at in range(4)]
    limited = config_with(segment_bytes=5 << 20, retention_bytes=30 << 20)
    with cluster(tmp_path / "data", config=limited) as running:
        running.run_json("topic", "create", "audit", "--hold-unread")
        for body in bodies:
            running.run_json("produce", "audit", body)
            fill(running, 12)
        wait_for(lambda: all(map(running.retained_files, BROKERS)), HANG_S, "a compaction on every node")
        s3("backup", url, "--data", str(running.data))
    assert any("/retained/" in key for key in Bucket(url, variables).objects("data"))
    s3("backup", "verify", url)
    s3("restore", url, "--config", str(tmp_path / "data.toml"), "--data", str(restored))
    with cluster(restored, config=limited):
        lines = quorate("consume", "audit", "--json", "--data", str(restored)).stdout.splitlines()
    assert sorted(json.loads(line)["body"] for line in lines) == bodies


@pytest.mark.parametrize("release", ["v5", "v6", "v7", "v8"])
def test_the_backups_of_an_earlier_release_are_restored_and_continued(tmp_path, s3, variables, release):
    url, objects, data = f"{BUCKET}/{release}", tmp_path / "objects", tmp_path / "data"
    bucket = Bucket(url, variables)
    unpack(TESTS / "formats" / release / "bucket.tar.xz", objects)
    for path in filter(Path.is_file, objects.rglob("*")):
        bucket.put(path.relative_to(objects).as_posix(), path.read_bytes())
    older, newer = sorted(bucket.objects("backups"))
    s3("backup", "verify", f"{url}/{older}")
    assert json.loads(s3("backup", "verify", url, "--json").stdout)["folder"] == f"{url}/{newer}"
    s3("restore", url, "--data", str(data))
    with cluster(data, config=config_with(segment_bytes=8 << 20)):
        lines = quorate("consume", "orders", "--json", "--data", str(data)).stdout.splitlines()
        assert sorted(json.loads(line)["body"] for line in lines) == ["one", "three", "two"]
        assert (
            json.loads(s3("backup", url, "--data", str(data), "--keep", "1", "--json").stdout)["deleted_backups"] == 2
        )
    s3("backup", "verify", url)


def test_failures_are_explained_and_damage_no_earlier_backup(tmp_path, s3, variables):
    url = f"{BUCKET}/failures"
    bucket = Bucket(url, variables)
    with cluster(tmp_path / "data", config=SMALL) as running:
        backup = ("backup", url, "--data", str(running.data))
        running.run_json("produce", "orders", "first")
        earlier = json.loads(s3(*backup, "--json").stdout)["folder"]
        fill(running, 24)
        stored = len(bucket.objects("data"))
        with subprocess.Popen([*QUORATE, *backup], env=variables) as killed:
            wait_for(lambda: len(bucket.objects("data")) > stored, 120, "an uploaded segment", 0.005)
            killed.kill()
        assert killed.returncode == -signal.SIGKILL
        assert json.loads(s3("backup", "verify", url, "--json").stdout)["folder"] == earlier
        for change, says in [
            ({"AWS_SECRET_ACCESS_KEY": "wrong"}, "); check AWS_ACCESS_KEY_ID"),
            ({"AWS_ENDPOINT_URL": "127.0.0.1"}, "AWS_ENDPOINT_URL must be a URL"),
        ]:
            failed = quorate(*backup, environment={**variables, **change}, check=False)
            assert failed.returncode and says in failed.stderr and failed.stderr.count("\n") == 1
        s3(*backup)
    key = max(key for key in bucket.objects("data") if "/0000" in key)
    restore = ("restore", url, "--node", "n1", "--auto", "--data", str(tmp_path / "restored"))
    intact = bytes(bucket.get(key))
    for damage, says in [(partial(bucket.put, key, intact[:-1] + b"?"), key), (partial(bucket.delete, key), "missing")]:
        damage()
        for command in (("backup", "verify", url), restore):
            failed = s3(*command, check=False)
            assert (failed.returncode, says in failed.stderr) == (5, True), failed.stderr
    s3("backup", "verify", earlier)
    bucket.put(key, intact)
    assert "entries up to" in s3(*restore).stdout
    unreachable = {**variables, "AWS_SECRET_ACCESS_KEY": "wrong"}
    assert "has data, so nothing was restored" in quorate(*restore, environment=unreachable).stdout


@pytest.mark.slow
def test_a_second_backup_of_an_unchanged_large_log_uploads_at_most_two_segments(tmp_path, s3):
    with cluster(tmp_path / "data") as running:
        fill(running, 1_024)
        backup = ("backup", f"{BUCKET}/large", "--data", str(running.data), "--json")
        first, second = (json.loads(s3(*backup).stdout) for _ in range(2))
    assert first["bytes"] >= 1 << 30
    assert second["uploaded_segments"] <= 2
