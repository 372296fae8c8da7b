"""Pytest fixtures that provide a local cluster, for testing programs that use Quorate.

```python
import quorate.blocking


def test_a_message_arrives(quorate_cluster, quorate_topic):
    with quorate.blocking.connect(quorate_cluster.namesrv) as mq:
        mq.send(quorate_topic, "hello")
        with mq.subscribe(quorate_topic, group=quorate_topic, start="earliest") as inbox:
            message = inbox.receive(timeout=30)
            assert message is not None and message.body == b"hello"
```

pytest loads this plugin automatically wherever Quorate is installed, so it imports no other Quorate module until a
fixture is used.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import pytest


class Cluster(NamedTuple):
    """The addresses and data directory of the local test cluster that the `quorate_cluster` fixture provides."""

    namesrv: str
    """The name server addresses to pass to `connect`."""
    data: str
    """The cluster's data directory. Use it with `quorate kill leader --data ...` to test a failover."""


@pytest.fixture(scope="session")
def quorate_cluster(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A local cluster for the whole test session. Pass `quorate_cluster.namesrv` to `connect`.

    All pytest-xdist workers share the cluster. It stops when the last of them exits or is killed.
    """
    import sys

    if sys.platform == "win32":
        pytest.fail("quorate does not run on Windows; use WSL", pytrace=False)
    from quorate.runtime.system.shared_cluster import NotStarted, share_cluster

    directory = tmp_path_factory.getbasetemp()
    if hasattr(pytestconfig, "workerinput"):  # a pytest-xdist worker's directory is inside the session's
        directory = directory.parent
    try:
        shared = share_cluster(directory)
    except NotStarted as error:
        pytest.fail(str(error), pytrace=False)
    # Not in the teardown below, where waiting for the other workers would count toward a test's duration.
    pytestconfig.add_cleanup(shared.wait)
    yield Cluster(shared.namesrv, shared.data)
    shared.release()


@pytest.fixture
def quorate_topic(request: pytest.FixtureRequest) -> str:
    """A name that is unique to this test, for use as a topic and as a consumer group."""
    from quorate.runtime.system.shared_cluster import unused_name

    return unused_name(request.node.name)
