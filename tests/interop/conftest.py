"""Fixtures for the clusters, the stock clients' programs and mqadmin.

``INTEROP_NAMESRV=host:port`` runs everything against another cluster instead, for example one of Apache RocketMQ. That
shows whether the programs themselves are right.
"""

from __future__ import annotations

import random
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from quorate.cluster.config import default_text
from tests.support.cluster.harness import JOINING
from tests.support.interop.mqadmin import MqAdmin, start_mqadmin
from tests.support.interop.programs import (
    Programs,
    java_command,
    scenarios_wanted,
)
from tests.support.interop.target import (
    Target,
    make_topics,
    our_cluster,
    outside_namesrv,
)


@pytest.fixture(scope="session")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    """One raft group of three brokers, or the outside cluster."""
    yield from our_cluster(tmp_path_factory.mktemp("one-group"), 1)


@pytest.fixture(scope="session")
def two_groups(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    """Two raft groups of three brokers each."""
    if outside_namesrv():
        pytest.skip("an outside cluster is under test, which has the groups it has")
    yield from our_cluster(tmp_path_factory.mktemp("two-groups"), 2)


@pytest.fixture(scope="session")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    """One Raft group of three brokers, started by `quorate up --secure`."""
    yield from our_cluster(tmp_path_factory.mktemp("secured"), 1, secure=True)


@pytest.fixture(scope="module")
def four_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    """One raft group of three brokers, with a fourth one beside it that is no member yet."""
    if outside_namesrv():
        pytest.skip("an outside cluster is under test, which has the members it has")
    yield from our_cluster(tmp_path_factory.mktemp("four-nodes"), 1, default_text() + JOINING)


@pytest.fixture(scope="session")
def suffix() -> str:
    """Word that makes topics and groups of this run unique; an outside cluster may have seen others."""
    return f"{random.randrange(16**6):06x}"


@pytest.fixture(scope="session")
def programs_of_one_group(target: Target, suffix: str, tmp_path_factory: pytest.TempPathFactory) -> Programs:
    """Programs against one group that no test has asked for yet."""
    return Programs(target, suffix, tmp_path_factory.mktemp("client-home"))


@pytest.fixture
def programs(request: pytest.FixtureRequest, programs_of_one_group: Programs) -> Programs:
    """The clients' programs against one group."""
    programs_of_one_group.start(scenarios_wanted(request))
    return programs_of_one_group


@pytest.fixture(scope="session")
def programs_of_two_groups(two_groups: Target, suffix: str, tmp_path_factory: pytest.TempPathFactory) -> Programs:
    """Programs against two groups that no test has asked for yet."""
    return Programs(two_groups, suffix, tmp_path_factory.mktemp("client-home-two"))


@pytest.fixture
def programs_two_groups(request: pytest.FixtureRequest, programs_of_two_groups: Programs) -> Programs:
    """The clients' programs against two groups."""
    programs_of_two_groups.start(scenarios_wanted(request))
    return programs_of_two_groups


@pytest.fixture(scope="session")
def new_topics() -> Callable[[Target, Sequence[str]], None]:
    """Makes topics before a program needs them."""
    return make_topics


@pytest.fixture
def start_java(tmp_path: Path) -> Callable[..., AbstractContextManager[subprocess.Popen[str]]]:
    """Starts one of our Java programs, by default with the 5.3.3 client; ends it with the context."""

    @contextmanager
    def start(main: str, *words: str, version: str = "5.3.3") -> Iterator[subprocess.Popen[str]]:
        command = [*java_command(version, main, tmp_path), *words]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert process.stdout is not None
        try:
            yield process
        finally:
            process.kill()
            process.wait()
            process.stdout.close()

    return start


@pytest.fixture(scope="session")
def mqadmin(target: Target, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MqAdmin]:
    """mqadmin against one group."""
    with start_mqadmin(target, tmp_path_factory.mktemp("mqadmin-home")) as tool:
        yield tool


@pytest.fixture(scope="module")
def mqadmin_of_four(four_nodes: Target, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MqAdmin]:
    """mqadmin against the group whose members change."""
    with start_mqadmin(four_nodes, tmp_path_factory.mktemp("mqadmin-home")) as tool:
        yield tool
