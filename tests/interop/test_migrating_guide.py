"""The commands of docs/guides/migrating.md move the settings and messages of a real Apache broker."""

from __future__ import annotations

import os
import shutil
import signal

import pytest

import quorate.blocking
from benchmarks.harness import java
from benchmarks.harness.apache import ApacheCluster
from tests.support.cluster.harness import cluster, wait_for
from tests.support.interop.mqadmin import start_mqadmin
from tests.support.interop.target import Target
from tests.support.procedures.guides import section
from tests.support.procedures.shell import open_shell

pytestmark = [pytest.mark.interop, pytest.mark.timeout(900)]

PAGE = "guides/migrating.md"


@pytest.fixture
def apache(tmp_path):
    with ApacheCluster(
        "plain", data=tmp_path, heap="512m", settings={"brokerClusterName": "DefaultCluster"}
    ) as started:
        try:
            started.start()
        except java.ToolMissing as missing:
            pytest.skip(str(missing))
        started.wait_until_healthy()
        yield started


@pytest.fixture
def old_mqadmin(apache, tmp_path):
    """mqadmin for the Apache broker, which has the topic `orders` and the group `billing` with their own settings."""
    with start_mqadmin(Target(apache.namesrv, 1), tmp_path / "mqadmin") as tool:
        tool.run("updateTopic", "-c", "DefaultCluster", "-t", "orders", "-r", "6", "-w", "6")
        tool.run("updateSubGroup", "-c", "DefaultCluster", "-g", "billing", "-r", "5")
        yield tool


def settings(namesrv):
    with quorate.blocking.connect(namesrv) as mq:
        return mq.admin.topic_config("orders").write_queue_nums, mq.admin.group_config("billing").retry_max_times


@pytest.mark.skipif(shutil.which("jq") is None, reason="install jq")
def test_the_settings_of_topics_and_groups_are_copied(apache, old_mqadmin, tmp_path):
    script = section(PAGE, "Running both clusters").block("").replace("OLD:9876", apache.namesrv)
    script = script.replace("MASTER:10911", apache.wait_until_healthy().address)
    with cluster(tmp_path / "data") as new, open_shell(tmp_path) as shell:
        printed = shell.run(old_mqadmin.shell_function + script.replace("NEW:9876", new.namesrv))
        assert settings(new.namesrv) == (6, 5), printed


def test_a_consumer_receives_the_message_of_an_imported_broker(apache, old_mqadmin, tmp_path):
    configure, _, convert, restore, _ = section(PAGE, "Importing a broker").steps()
    assert "SEND_OK" in old_mqadmin.run("sendMessage", "-t", "orders", "-p", "three apples")
    (home,) = tmp_path.glob("apache-plain-*/n0")
    shutil.copy(home / "conf" / "server.conf", tmp_path / "broker.conf")
    with open_shell(tmp_path) as shell:
        shell.run(configure.block(""))
        os.kill(apache.wait_until_healthy().pid, signal.SIGTERM)
        wait_for(lambda: not apache.brokers, 120, "the end of Apache's broker", every_s=0.2)
        shell.run(convert.block("").replace("~", str(home)))
        shell.run(f"{restore.inline('quorate restore')}\n{restore.inline('quorate up')}")
        assert "three apples" in shell.run("quorate consume orders --group billing --from-start --count 1")
