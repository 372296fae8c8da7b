"""The procedures of docs/guides/containers.md on a real kubelet, under the load of stock Java clients."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster.harness import wait_for
from tests.support.cluster.installation import LAST_RELEASE, check_out
from tests.support.kubernetes import images
from tests.support.kubernetes.node import WITHIN_S, Node
from tests.support.kubernetes.release import APPLYING, REPOSITORY, Release, installed, page
from tests.support.trees import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(3600)]

LAST_VERSION = "0.7.0"
BROKERS = {f"mq-quorate-broker-a-{index}" for index in range(3)}


def secret(release: Release, name: str) -> dict[str, bytes]:
    return {key: base64.b64decode(text) for key, text in release.node.get(f"secret mq-quorate-{name}")["data"].items()}


def restarted(release: Release, before: dict[str, str]) -> set[str]:
    return {name for name, uid in release.pods().items() if uid != before[name]}


def is_every_pod_new(release: Release, before: dict[str, str]) -> bool:
    return set(before.values()).isdisjoint(release.pods().values())


class TestInstalledRelease:
    """These tests share one release to save time. Each can also run alone."""

    @pytest.fixture(scope="class")
    @classmethod
    def release(cls, node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Release]:
        with installed(node, tmp_path_factory.mktemp("release")) as release:
            release.create_user()
            yield release

    def test_installing(self, release: Release) -> None:
        release.check()
        assert len(release.pods()) == 6

    def test_rotating_the_cluster_secret_with_two_rolling_restarts(self, release: Release) -> None:
        for step in page("Rotating the cluster secret").steps():
            before = release.pods()
            release.follow(step)
            assert is_every_pod_new(release, before)
            release.check()
        found = secret(release, "access")
        assert found.keys() == {"admin.toml", "cluster.secret"} and found["cluster.secret"].endswith(b"\n")

    def test_rotating_the_keys_of_a_user_and_of_the_administrator(self, release: Release) -> None:
        release.create_user("shop2")
        release.quorate("user delete shop --yes")
        (release.folder / "old.toml").write_bytes(secret(release, "access")["admin.toml"])
        release.follow("Rotating the administrator's key")
        with_old_key = (
            "kubectl exec -i mq-quorate-namesrv-0 -- sh -c 'cat >/tmp/old; quorate user list --credentials /tmp/old'"
        )
        wait_for(
            lambda: release.node.run(f"{with_old_key} <old.toml", cwd=release.folder).returncode, WITHIN_S, "denial", 5
        )
        new = secret(release, "access")["admin.toml"].decode()
        for pod in release.pods():
            read = f"kubectl exec {pod} -- cat /etc/quorate/access/admin.toml"
            wait_for(lambda read=read: release.node.output(read) == new, WITHIN_S, f"the key in {pod}", 2)
        release.check()
        assert "shop2" in release.quorate("user list")

    def test_replacing_the_ca_and_renewing_the_certificate(self, release: Release) -> None:
        before = release.pods()
        first, *others = page("Replacing the CA").steps()
        release.follow(first)
        release.restart_application()
        for step in others:
            release.follow(step)
            release.check()
        assert secret(release, "tls")["ca.crt"] == (release.folder / "new.crt").read_bytes()
        release.shell("cp new.crt ca.crt")
        release.restart_application()
        release.check()
        assert release.pods() == before

    def test_rolling_back_after_the_rotations(self, release: Release) -> None:
        release.shell(f"{page(APPLYING).block().strip()} --set brokers.settings.retention_hours=12")
        pods = release.pods()
        before = [secret(release, name) for name in ("access", "ca", "tls")]
        release.shell(page("Rolling back").block().replace("REVISION", "1"))
        assert [secret(release, name) for name in ("access", "ca", "tls")] == before
        assert restarted(release, pods) == BROKERS
        release.check()

    def test_replacing_a_volume(self, release: Release) -> None:
        claim = "data-mq-quorate-broker-a-1"
        before = release.node.volume_of(claim)
        release.follow("Replacing a volume")
        assert release.node.volume_of(claim) != before
        release.check()
        release.quorate("raft transfer-leadership --to n1")
        release.load.check_stored()

    def test_an_upgrade_is_refused_while_pod_0_is_down(self, release: Release) -> None:
        pod = "mq-quorate-broker-a-0"
        volume = release.node.volume_of(f"data-{pod}")
        detached = volume.rename(volume.with_suffix(".detached"))
        release.shell(f"kubectl delete pod {pod} && kubectl wait pod/{pod} --for create")
        before, upgrade = release.pods(), page(APPLYING).block().partition(" --wait")[0]
        release.shell(upgrade)  # it restarts no pod
        release.change({"brokers": {"settings": {"retention_hours": 24}}})
        refused = release.node.run(upgrade, cwd=release.folder)
        assert refused.returncode != 0 and f"these are not ready: {pod}." in refused.stderr
        release.shell(f"{upgrade} {page(APPLYING).inline('--set updateStrategy')}")
        release.load.check()
        assert release.pods() == before
        detached.rename(volume)
        release.shell(f"kubectl delete pod {pod} && kubectl wait pod/{pod} --for create")
        release.shell(f"kubectl wait pod/{pod} --for condition=Ready --timeout 10m")
        release.follow(APPLYING)
        assert restarted(release, before) == BROKERS
        release.check()


def test_upgrading_from_the_last_release_and_then_adding_and_removing_a_group(node: Node, tmp_path: Path) -> None:
    checkout = check_out(LAST_RELEASE, tmp_path)
    images.build_product(f"{REPOSITORY}:{LAST_VERSION}", checkout)
    node.load_image(f"{REPOSITORY}:{LAST_VERSION}")
    with installed(node, tmp_path, checkout) as release:
        release.create_user()
        assert LAST_VERSION in release.quorate("version")
        kept = [secret(release, name) for name in ("access", "ca")]
        release.use_checkout(ROOT)
        release.change({"image": {"tag": LAST_VERSION}, "updateStrategy": "OnDelete"})  # the chart alone
        release.follow(APPLYING)
        before = release.pods()
        release.change({"image": {"tag": ""}, "updateStrategy": "RollingUpdate"})
        release.follow(APPLYING)
        assert [secret(release, name) for name in ("access", "ca")] == kept
        assert is_every_pod_new(release, before) and LAST_VERSION not in release.quorate("version")
        release.check()
        release.load.check_stored()
        release.quorate("group delete billing-check0 --yes")  # a drain would wait for this consumer group

        before = release.pods()
        release.follow("Adding a Raft group")
        wait_for(lambda: messages_in(release, "broker-b"), WITHIN_S, "messages in the new group", 10)
        release.follow("Removing a Raft group")
        read = "kubectl exec mq-quorate-namesrv-0 -- sh -c 'cat $QUORATE_CONFIG'"
        wait_for(lambda: "broker-b" not in node.output(read), WITHIN_S, "the pod's new cluster.toml", 2)
        release.check()
        assert release.pods() == before


def messages_in(release: Release, group: str) -> int:
    queues = json.loads(release.quorate("group describe billing --json"))["queues"]
    return sum(queue["end"] for queue in queues if queue["broker_name"] == group)


def test_securing_an_open_release(node: Node, tmp_path: Path) -> None:
    with installed(
        node, tmp_path, access={"mode": "off"}, tls={"mode": "disabled", "betweenNodes": "disabled"}
    ) as release:
        release.load.start()
        offer, _, require = page("Securing an open release").steps()
        release.follow(offer)
        release.check()
        release.create_user()
        release.follow(require)
        release.check()
        release.load.check_stored()
        for options in (
            "--no-tls",
            "--namesrv mq-quorate-namesrv.shop.svc.cluster.local:9876 --ca /etc/quorate/tls/ca.crt",
        ):
            assert node.run(f"kubectl exec mq-quorate-namesrv-0 -- quorate topic list {options}").returncode != 0
