"""Three name servers under `quorate up`, and the backup and restore of a whole cluster."""

from __future__ import annotations

import json
import shutil
import stat
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from quorate.blocking import connect
from quorate.runtime.system.ports import take_ports
from tests.support.cluster.harness import Cluster, cluster, config_with, quorate
from tests.support.env import HANG_S
from tests.support.formats import unpack
from tests.support.trees import TESTS

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

SMALL = config_with(segment_bytes=8 << 20)


def users(running: Cluster) -> set[str]:
    return {each["user"] for each in running.run_json("user", "list")} - {"administrator"}


def bodies(running: Cluster, *flags: str) -> list[str]:
    lines = quorate("consume", "orders", "--json", "--data", str(running.data), *flags).stdout.splitlines()
    return sorted(json.loads(line)["body"] for line in lines)


@pytest.mark.parametrize("secure", [False, True], ids=["open", "secure"])
def test_three_name_servers_survive_the_loss_of_one(tmp_path: Path, secure: bool) -> None:
    with cluster(tmp_path / "data", "--namesrvs", "3", "--no-restart", config=SMALL, secure=secure) as running:
        assert len(running.namesrv.split(";")) == 3
        if secure:
            running.run_json("user", "create", "before")
        running.run_json("produce", "orders", "before")
        running.stop("ns0")
        running.run_json("topic", "create", "orders")
        running.run_json("produce", "orders", "after")
        assert bodies(running) == ["after", "before"]
        if secure:
            running.run_json("user", "create", "after")
            assert users(running) == {"before", "after"}
        running.run_json("topic", "delete", "orders", "--yes")
        assert running.run_json("backup", str(tmp_path / "saved"))["warnings"] == []
        running.restart("ns0")
        running.run_json("health", "--wait")


def test_users_survive_a_change_in_the_number_of_name_servers(tmp_path: Path) -> None:
    created: set[str] = set()
    for step, count in enumerate("131"):
        with cluster(tmp_path / "data", "--namesrvs", count, config=SMALL, secure=True) as running:
            running.run_json("user", "create", f"user{step}")
            created.add(f"user{step}")
            assert users(running) == created


def test_a_secured_cluster_of_two_groups_is_restored_with_its_users(tmp_path: Path) -> None:
    saved, restored, shape = tmp_path / "saved", tmp_path / "restored", ("--groups", "2", "--namesrvs", "3")
    sent = [f"order {number}" for number in range(8)]
    with cluster(tmp_path / "data", *shape, config=SMALL, secure=True) as running:
        running.run_json("topic", "create", "orders", "--queues", "1")
        key = running.run_json("user", "create", "shop", "--produce", "orders")["secret_key"]
        assert {each["broker_name"] for each in running.run_json("produce", "orders", *sent)} == {
            "broker-a",
            "broker-b",
        }
        taken = running.run_json("backup", str(saved))
        assert [each["group"] for each in taken["groups"]] == ["broker-a", "broker-b"]
        assert (taken["control_plane"], taken["warnings"]) == ({"users": 1, "settings": 0}, [])
        # An administrator who lacks the cluster secret gets no secret keys.
        remote = ("--namesrv", running.namesrv, "--credentials", running.credentials)
        assert "no users or rules" in quorate("backup", str(tmp_path / "keyless"), *remote).stderr
        assert key.encode() not in (tmp_path / "keyless" / "control-plane").read_bytes()
        assert "no users or rules" in quorate("backup", "verify", str(tmp_path / "keyless")).stderr
    assert {stat.S_IMODE(path.stat().st_mode) & 0o077 for path in saved.rglob("*") if path.is_file()} == {0}
    assert json.loads(quorate("backup", "verify", str(saved), "--json").stdout)["control_plane"]["users"] == 1
    for part in ("groups/broker-b", "control-plane"):
        shutil.move(saved / part, tmp_path / "aside")
        refused = quorate("restore", str(saved), "--data", str(restored), check=False)
        assert (refused.returncode, part in refused.stderr, restored.exists()) == (5, True, False)
        shutil.move(tmp_path / "aside", saved / part)
    ran = quorate("restore", str(saved), "--config", str(tmp_path / "data.toml"), "--data", str(restored))
    assert "--groups 2" in ran.stderr and "up --secure" in ran.stderr
    with cluster(restored, *shape, config=SMALL, secure=True) as running:
        assert bodies(running) == sent
        running.run_json("user", "create", "new")
        assert users(running) == {"shop", "new"}
        as_shop = ("--access-key", "shop", "--data", str(restored))
        quorate("produce", "orders", "signed with the old key", *as_shop, environment={"QUORATE_SECRET_KEY": key})


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"])
def test_a_backup_of_an_earlier_release_is_restored(tmp_path: Path, release: str) -> None:
    unpack(TESTS / "formats" / f"backup-{release}.tar.xz", tmp_path / "saved")
    quorate("restore", str(tmp_path / "saved"), "--data", str(tmp_path / "data"))
    with cluster(tmp_path / "data", config=SMALL) as running:
        assert bodies(running) == ["one", "three", "two"]


def test_a_running_broadcast_consumer_gets_everything_that_is_sent_after_a_restore(tmp_path: Path) -> None:
    def send(count: int, prefix: str) -> set[bytes]:
        sent = [f"{prefix} {number}" for number in range(count)]
        quorate("produce", "orders", *sent, "-n", namesrv)
        return {body.encode() for body in sent}

    def receive(count: int) -> set[bytes]:
        return {inbox.receive(timeout=HANG_S).body for _ in range(count)}

    with take_ports() as base, ExitStack() as member:
        start = partial(cluster, config=SMALL, keeps_ports=True)
        with start(tmp_path / "data", "--port-base", str(base)) as running:
            namesrv = running.namesrv
            send(8, "saved")
            running.run_json("backup", str(tmp_path / "saved"))
            mq = member.enter_context(connect(namesrv))
            inbox = member.enter_context(mq.subscribe("orders", group="caches", broadcast=True))
            assert send(100, "lost") == receive(100)
        quorate("restore", str(tmp_path / "saved"), "--data", str(tmp_path / "restored"))
        with start(tmp_path / "restored", "--port-base", str(base)):
            assert send(120, "later") == receive(120)
            member.close()
