"""The steps of docs/security.md that several procedures on hosts share."""

from __future__ import annotations

import json

from tests.support.procedures.guides import section
from tests.support.procedures.hosts import HOSTS, Hosts
from tests.support.procedures.load import Load

NODE_FILES = ("certs/ca.crt", "certs/*n1.*", "certs/ns1.*")


def create_files(hosts: Hosts) -> None:
    create, own = section("security.md", "Setting up a new cluster").blocks()
    hosts.follow(create)
    hosts.copy("cluster.secret", "admin.toml", *NODE_FILES)
    hosts.follow(own)


def configure_new_cluster(hosts: Hosts) -> None:
    del hosts.config["cluster"]["secret"]
    hosts.configure(section("security.md", "Setting up a new cluster").block("toml"))
    create_files(hosts)


def create_user(hosts: Hosts, command: str) -> str:
    """Run a `quorate user create` command, and return the keys. The user may also do `Load.check_stored`."""
    user = json.loads(hosts.run(f"{command} --json"))
    hosts.run(f"quorate acl grant {user['access_key']} 'Group:billing-check*' Sub")
    return f"{user['access_key']}:{user['secret_key']}"


def deploy(hosts: Hosts, load: Load, keys: str) -> None:
    """Start or restart the application with a copy of the present CA file."""
    ca = hosts.folder / "client-ca.crt"
    ca.write_bytes((hosts.etc(HOSTS[0]) / "certs/ca.crt").read_bytes())
    load.start(keys=keys, ca=ca)
