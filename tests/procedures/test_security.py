"""The procedures of docs/security.md, on three hosts under load."""

from __future__ import annotations

import pytest

from quorate.cli.exits import CHECK_FAILED, NOBODY_REACHED
from tests.support.cluster.containers import needs
from tests.support.cluster.harness import wait_for
from tests.support.env import HANG_S
from tests.support.procedures.guides import section
from tests.support.procedures.hosts import BALANCER, HOSTS, Hosts
from tests.support.procedures.load import Load
from tests.support.procedures.secured import NODE_FILES, configure_new_cluster, create_files, create_user, deploy

pytestmark = [pytest.mark.timeout(900), needs("ip", "unshare", "nsenter", "setpriv", "haproxy", "openssl")]


def failure_of(hosts: Hosts, command: str, code: int = CHECK_FAILED) -> str:
    ran = hosts.attempt(command)
    assert ran.returncode == code, ran.stdout + ran.stderr
    return " ".join((ran.stdout + ran.stderr).split())


def test_securing_a_running_cluster(hosts: Hosts, load: Load) -> None:
    _, audit, users, _ = section("security.md", "Securing a running cluster").steps()
    hosts.start()
    hosts.run("quorate health --wait --timeout 180; quorate topic create orders")
    load.start()
    hosts.configure(audit.block("toml"))
    create_files(hosts)
    hosts.restart(audit.inline("--no-tls"))
    load.check()
    assert "that it would reject" in " ".join(hosts.run("quorate doctor").split())
    keys = create_user(hosts, users.inline("quorate user create"))
    deploy(hosts, load, keys)
    hosts.run(users.inline("quorate acl audit"))
    hosts.configure('[tls]\nmode = "enforcing"\n[access]\nmode = "enforce"')
    hosts.restart()
    load.check()
    load.check_stored()
    assert hosts.attempt("quorate topic list --no-tls").returncode == NOBODY_REACHED
    user, _, secret = keys.partition(":")
    assert "access denied" in failure_of(
        hosts, f"QUORATE_SECRET_KEY={secret} quorate topic list --access-key {user}", 1
    )
    assert not any(secret in log.read_text() for log in hosts.logs())


@pytest.mark.usefixtures("keys")
def test_rotating_the_cluster_secret(hosts: Hosts, load: Load) -> None:
    create, accept, switch = section("security.md", "Rotating the cluster secret").steps()
    hosts.follow(create.block())
    hosts.copy("new.secret")
    hosts.configure(f"[cluster]\n{accept.inline('alternate_secret_file')}")
    hosts.restart()
    del hosts.config["cluster"]["alternate_secret_file"]
    hosts.configure(f"[cluster]\n{switch.inline('secret_file')}")
    hosts.restart()
    load.check()
    hosts.run("quorate status")
    secrets = [path.read_text().strip() for path in hosts.etc(HOSTS[0]).glob("*.secret")]
    assert len(secrets) == 2
    assert not any(secret in log.read_text() for secret in secrets for log in hosts.logs())


@pytest.mark.usefixtures("keys")
def test_rotating_the_keys_of_a_user_and_the_administrator(hosts: Hosts, load: Load) -> None:
    create, _, delete = section("security.md", "Rotating a user's key").steps()
    deploy(hosts, load, create_user(hosts, create.inline("quorate user create")))
    hosts.run(delete.inline("quorate user delete"))
    load.check()
    hosts.run("cd /etc/quorate; cp -p admin.toml former.toml; sed -i 's/^secret_key = ./&new/' admin.toml")
    hosts.copy("admin.toml")
    wait_for(lambda: hosts.attempt("quorate status").returncode == 0, HANG_S, "the new key on every node")
    assert hosts.attempt("quorate user list --credentials /etc/quorate/former.toml").returncode != 0
    load.check()


@pytest.mark.usefixtures("keys")
def test_renewing_the_node_certificates(hosts: Hosts, load: Load) -> None:
    guide = section("security.md", "Rotating certificates")
    hosts.run(guide.inline("quorate cert renew"))
    assert "n1: has not loaded /etc/quorate/certs/n1.crt" in failure_of(hosts, guide.inline("quorate cert check"))
    hosts.copy(*NODE_FILES)
    hosts.run(guide.inline("quorate cert check"))
    hosts.restart()
    load.check()


def test_replacing_the_ca(hosts: Hosts, load: Load, keys: str) -> None:
    add, restart_clients, renew, verify, retire = section("security.md", "Replacing the CA").steps()
    load.check()
    hosts.run(add.inline("quorate cert"))
    hosts.copy("certs/ca.crt")
    assert "connected before the new CA existed" in failure_of(hosts, restart_clients.inline("quorate cert"))
    deploy(hosts, load, keys)
    hosts.run(restart_clients.inline("quorate cert"))
    hosts.run(renew.inline("quorate cert"))
    hosts.copy(*NODE_FILES)
    hosts.run(verify.inline("quorate cert"))
    hosts.restart()
    load.check()
    hosts.run(retire.inline("quorate cert"))
    hosts.copy("certs/ca.crt")
    hosts.run("quorate cert check")
    deploy(hosts, load, keys)
    load.check()


def test_the_tools_name_what_is_wrong_with_the_group_address_and_the_files(hosts: Hosts) -> None:
    configure_new_cluster(hosts)
    silent = failure_of(hosts, "quorate status", NOBODY_REACHED)
    assert "n2 is down: " in silent and "quorate up" not in silent

    hosts.configure("[tls]\nplaintext_health = false")
    hosts.start()
    hosts.run("quorate health ns0 ns1 ns2 n0 n1 n2 --wait --timeout 180")
    for command in ("quorate health", "quorate doctor"):
        assert "set plaintext_health = true" in failure_of(hosts, command)
    hosts.kill_units(BALANCER)
    assert "start its load balancer" in failure_of(hosts, "quorate health")

    hosts.run("cd /etc/quorate; chown root certs/n0.key; chmod 644 cluster.secret")
    report = failure_of(hosts, "quorate doctor")
    assert "chown quorate /etc/quorate/certs/n0.key" in report
    assert "cannot use /etc/quorate/cluster.secret: other users can access it" in report
