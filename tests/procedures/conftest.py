"""Three hosts and a Java application, in the states from which the procedures begin."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.interop.programs import java_class_path
from tests.support.procedures.guides import section
from tests.support.procedures.hosts import NAMESRV, Hosts, guide_hosts
from tests.support.procedures.load import Load
from tests.support.procedures.secured import configure_new_cluster, create_user, deploy


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """The hosts, with the guide's files and no node running."""
    java_class_path("5.3.3")  # Maven cannot download anything in the hosts' network
    (tmp_path / "programs").mkdir()
    with guide_hosts(tmp_path, tmp_path / "programs") as booted:
        yield booted


@pytest.fixture
def load(hosts: Hosts) -> Iterator[Load]:
    with Load(hosts.folder / "load", NAMESRV) as made:
        yield made
    print(f"{len(made.sent)} sends were acknowledged, and {len(made.failures)} failed")


@pytest.fixture
def keys(hosts: Hosts, load: Load) -> str:
    """Set up a secured cluster, start the application, and return its keys."""
    configure_new_cluster(hosts)
    hosts.start()
    hosts.run("quorate health --wait --timeout 180; quorate topic create orders")
    created = create_user(hosts, section("security.md", "Securing a running cluster").inline("quorate user create"))
    deploy(hosts, load, created)
    return created
