"""Scheduled backups to a bucket, and a restore into empty volumes, as docs/guides/containers.md describes them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster.harness import wait_for
from tests.support.kubernetes.node import ADDRESS, WITHIN_S, Node
from tests.support.kubernetes.release import APPLYING, Release, installed, page
from tests.support.object_store import object_store

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(3600)]


def offsets(release: Release) -> dict[tuple[str, int], int | None]:
    queues = json.loads(release.quorate("group describe billing --json"))["queues"]
    return {(each["topic"], each["queue_id"]): each["offset"] for each in queues if each["topic"] == "orders"}


@pytest.fixture
def bucket(node: Node, tmp_path: Path) -> Iterator[None]:
    """Run an object store that pods can reach, and write its variables to the file that the guide names."""
    with ExitStack() as stack:
        with node.entered():
            variables = stack.enter_context(object_store(tmp_path / "store", ADDRESS))
        (tmp_path / "bucket.env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        yield


@pytest.mark.usefixtures("bucket")
def test_messages_offsets_and_users_are_restored_after_the_loss_of_all_volumes(node: Node, tmp_path: Path) -> None:
    with installed(node, tmp_path) as release:
        release.create_user()
        release.follow("Scheduling backups")
        release.change({"backup": {"schedule": "* * * * *"}})
        release.follow(APPLYING)
        scheduled = "kubectl get jobs --output 'jsonpath={.items[?(@.status.succeeded==1)].metadata.name}'"
        wait_for(lambda: "mq-quorate-backup-" in node.output(scheduled), WITHIN_S, "a scheduled backup", 5)
        release.change({"backup": {"schedule": "0 0 29 2 *"}})
        release.follow(APPLYING)
        release.check()
        release.load.stop()
        before, volume = offsets(release), node.volume_of("data-mq-quorate-broker-a-0")
        release.shell(page("Scheduling backups").blocks()[-1])

        remove, install, clear = page("Restoring a backup").steps()
        release.follow(remove)
        assert node.get("persistentvolumeclaims")["items"] == []
        release.follow(install)
        assert node.volume_of("data-mq-quorate-broker-a-0") != volume
        assert offsets(release) == before and any(before.values())
        release.load.check_stored()  # with the keys of the restored user
        release.restart_application()
        release.follow(clear)
        release.check()
