"""The procedures of the guides for operating, scaling, upgrading and recovery, on three hosts under load."""

from __future__ import annotations

import compileall
import copy
import json
import re
import sys

import pytest

from tests.support.cluster.containers import needs
from tests.support.cluster.harness import wait_for
from tests.support.cluster.installation import LAST_RELEASE, Installation
from tests.support.procedures.guides import section
from tests.support.procedures.hosts import BALANCER, HOSTS, NAMESRV, Hosts, for_host
from tests.support.procedures.load import WITHIN_S, Load
from tests.support.procedures.secured import NODE_FILES, configure_new_cluster, create_user, deploy

pytestmark = [pytest.mark.timeout(900), needs("ip", "unshare", "nsenter", "setpriv", "haproxy", "openssl")]


def test_install_and_the_loss_of_a_host(hosts: Hosts, load: Load) -> None:
    start, trial = hosts.guide.blocks()
    hosts.follow(start)
    output = hosts.follow(trial)
    assert "offset 0  hello" in output and "body        hello" in output and "control plane: 0 users" in output
    load.start()
    load.check()
    leader = json.loads(hosts.run("quorate raft list --json"))[0]["leader"]
    lost = HOSTS[int(leader[1])]
    hosts.kill_units(lost)
    load.keep_going()
    # As the clients guide advises: a starting Java 5.3 consumer asks one name server at random, and tries no other.
    load.namesrv = ";".join(f"{host}:9876" for host in HOSTS if host != lost)
    load.check_stored()


@pytest.mark.usefixtures("keys")
def test_rolling_restart(hosts: Hosts, load: Load) -> None:
    hosts.restart()
    load.check()
    findings = json.loads(hosts.run("quorate doctor --json"))
    assert [each for each in findings if each["level"] != "ok" and each["about"] == "security"] == []


def test_upgrade_from_the_previous_release(hosts: Hosts, load: Load) -> None:
    release = Installation(hosts.folder / "programs" / "release", LAST_RELEASE)
    compileall.compile_dir(hosts.folder / "programs/release/code", quiet=2, rx=re.compile("/(tests|benchmarks)/"))
    for host in HOSTS:
        hosts.install(host, release.python)
    assert "/release/code/" in hosts.run(f"{release.python} -P -c 'import quorate; print(quorate.__file__)'")
    configure_new_cluster(hosts)
    hosts.start()
    hosts.run("quorate health --wait --timeout 180; quorate topic create orders")
    deploy(
        hosts, load, create_user(hosts, "quorate user create shop --produce orders --consume orders --group billing")
    )
    guide, restart = (
        section("guides/upgrading.md", "Rolling upgrade"),
        section("guides/operations.md", "Rolling restarts"),
    )
    hosts.run(guide.inline("quorate doctor"))
    for host in HOSTS:
        hosts.install(host, sys.executable)
        hosts.run(for_host(restart.block(), host), host)
        wait_for(lambda: hosts.attempt(guide.inline("quorate status")).returncode == 0, WITHIN_S, "a healthy status")
        load.check()
    hosts.run("quorate doctor; quorate cert check")
    load.check_stored()


@pytest.mark.usefixtures("keys")
def test_replacing_every_disk_in_turn(hosts: Hosts, load: Load) -> None:
    stop, start = section("guides/operations.md", "Replacing a disk").blocks()
    for host in HOSTS:
        hosts.run(for_host(stop, host), host)
        hosts.run("rm -r /var/lib/quorate/*; chown root: /var/lib/quorate", host)
        hosts.run(for_host(start, host), host)
        load.check()
    load.check_stored()


@pytest.mark.usefixtures("keys")
def test_adding_and_removing_a_raft_group(hosts: Hosts, load: Load) -> None:
    configure, start, _, place, _ = section("guides/scaling.md", "Adding a Raft group").steps()
    nodes = copy.deepcopy(hosts.config["group"][0]["node"])
    for node, host in zip(nodes, HOSTS, strict=True):
        node.update(listen=f"{host}:11011", peer=f"{host}:11015", metrics=f"{host}:9466")
    hosts.config["group"].append({"name": "broker-b", "node": nodes})
    hosts.configure()
    hosts.run(configure.inline("quorate cert create"))
    hosts.copy(*NODE_FILES)
    hosts.follow(start.block())
    hosts.run(start.inline("quorate health"))
    hosts.run(place.inline("quorate topic create"))

    search = f"grep -rq {load.name}0- /var/lib/quorate/b-n0/raft"
    wait_for(lambda: hosts.attempt(search).returncode == 0, WITHIN_S, "a message in the new Raft group", 2)
    load.check()

    preview, drain, stop, _, _ = section("guides/scaling.md", "Removing a Raft group").steps()
    hosts.run(preview.inline("quorate raft drain"))
    assert drain.inline("broker-b can") in hosts.run(drain.inline("quorate raft drain"))
    hosts.follow(stop.block())
    hosts.config["group"].pop()
    hosts.configure()
    hosts.follow("# on each host\nrm -r /var/lib/quorate/b-n1")
    load.check()
    hosts.run("quorate health; quorate doctor")


def test_backup_and_restore(hosts: Hosts, load: Load, keys: str) -> None:
    commands = section("guides/recovery.md", "Backup and restore").text
    load.check()
    saved = load.sent
    for line in re.findall(r"^quorate backup (?:verify )?/var/backups/.*", commands, re.MULTILINE):
        hosts.run(line)
    load.check()
    load.stop()
    hosts.follow("# on each host at once\nsystemctl stop quorate@ns1 quorate@n1\nrm -r /var/lib/quorate/*")
    hosts.kill_units(BALANCER)
    for host in HOSTS:
        hosts.run(for_host(section("guides/recovery.md", "Restoring").blocks()[0], host), host)
    hosts.start()
    hosts.run("quorate health --wait --timeout 180")
    with Load(load.folder, NAMESRV, name="restored") as later:
        deploy(hosts, later, keys)
        later.check()
        later.check_stored(saved | later.sent)
