"""Commands work with the rights that docs/security.md names for them, and no others."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

import quorate.blocking
from tests.support.cluster import harness
from tests.support.cluster.harness import Cluster, cluster, wait_for
from tests.support.env import HANG_S
from tests.support.interop.secured import wait_for_the_table
from tests.support.interop.target import Target

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

READING = ("Topic:%DLQ%billing Sub", "Group:TOOLS_CONSUMER Sub")
CLUSTER = "Cluster:DefaultCluster Get"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A secured cluster in which the group `billing` has one dead letter."""
    with cluster(tmp_path_factory.mktemp("rights") / "data", secure=True) as started:
        with quorate.blocking.connect(started.namesrv, credentials=started.credentials) as mq:
            mq.send("orders", b"bad", key="42", timeout=HANG_S)
            with mq.subscribe("orders", group="billing", start="first") as inbox:
                next(iter(inbox)).reject()
            wait_for(lambda: mq.admin.dead_letters("billing"), HANG_S, "the dead letter")
        yield started


def run_with(running: Cluster, rights: tuple[str, ...], line: str) -> str:
    with quorate.blocking.connect(running.namesrv, credentials=running.credentials) as mq:
        name = f"reader-{len(mq.admin.access.users())}"
        keys = {"QUORATE_SECRET_KEY": mq.admin.access.create_user(name)}
        for resource, action in map(str.split, rights):
            mq.admin.access.grant(name, resource, action.split(","))
    wait_for_the_table(Target(running.namesrv, 1, credentials=running.credentials))
    return harness.quorate(
        *line.split(), "--json", "--access-key", name, "--data", str(running.data), environment=keys
    ).stdout


def test_dead_letters_are_read_without_a_right_on_their_group(running: Cluster) -> None:
    (letter,) = json.loads(run_with(running, READING, "dlq list billing"))
    assert (letter["body"], letter["sent_again"]) == ("bad", None)
    assert json.loads(run_with(running, READING, f"dlq show billing {letter['message_id']}")) == letter
    assert (
        json.loads(run_with(running, (*READING, "Group:billing Get"), "dlq list billing"))[0]["sent_again"] is not None
    )
    assert json.loads(run_with(running, ("Topic:%DLQ%audit Sub", READING[1]), "dlq list audit")) == []


@pytest.mark.parametrize(
    ("line", "rights"),
    [
        ("dlq resend billing --yes", (*READING, "Group:billing Sub", CLUSTER)),
        ("produce orders hello", ("Topic:orders Pub",)),
        ("message find 42 --topic orders", ("Topic:orders Get",)),
        ("topic create created", ("Topic:created Create",)),
        ("topic delete created --yes", ("Topic:created Delete",)),
        ("group create created", ("Group:created Create", CLUSTER)),
        ("group delete created --yes", ("Group:created Delete,Get", CLUSTER)),
        ("group reset billing orders --to earliest --yes", ("Group:billing Update,Get", "Topic:orders Get", CLUSTER)),
        ("topic list", (CLUSTER,)),
        ("group list", (CLUSTER,)),
        ("raft transfer-leadership", ("Cluster:DefaultCluster Update,Get",)),
    ],
)
def test_a_command_needs_only_the_named_rights(running: Cluster, line: str, rights: tuple[str, ...]) -> None:
    assert json.loads(run_with(running, rights, line))
