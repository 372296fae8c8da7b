"""The commands of docs/guides/retention.md run as written."""

import subprocess
import sys

import pytest

import quorate.blocking
from tests.support.procedures.guides import section

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

PAGE = "guides/retention.md"


def run(heading, namesrv):
    """Run the commands of a section in order, and return what they have printed."""
    printed = ""
    for line in "".join(section(PAGE, heading).blocks()).splitlines():
        _program, *arguments = line.split()
        needs_yes = ["--yes"] if arguments[1] in ("resend", "delete") and "--preview" not in arguments else []
        command = [sys.executable, "-P", "-m", "quorate", *arguments, *needs_yes, "--namesrv", namesrv]
        printed += subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return printed


def test_a_new_group_gets_the_waiting_retried_and_dead_tasks_of_the_old_one(quorate_own_cluster):
    namesrv = quorate_own_cluster.namesrv
    for heading in ("Choosing a kind", "Subscribe each group before it matters"):
        run(heading, namesrv)
    assert "audit" in run("Setting limits", namesrv)

    with quorate.blocking.connect(namesrv) as mq:
        with mq.subscribe("tasks", group="old", pop=True) as inbox:
            mq.send("tasks", "dead")
            message = inbox.receive(timeout=30)
            message.reject()
            message.ack()
            mq.send("tasks", "retried")
            inbox.receive(timeout=30).nak(delay=1)
        mq.send("tasks", "waiting")

        run("Replacing a work queue's group", namesrv)

        assert {"billing", "shipping", "new"} <= {group.group for group in mq.admin.groups()}
        missing = {b"dead", b"retried", b"waiting"}
        with mq.subscribe("tasks", group="new", pop=True) as inbox:
            while missing:
                message = inbox.receive(timeout=60)
                assert message is not None, missing
                missing.discard(message.body)
                message.ack()
