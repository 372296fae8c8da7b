"""Stock gRPC clients start without any setup, and get check-backs after the node that they use has died."""

from __future__ import annotations

import pytest
from attrs import evolve

from tests.support.cluster.harness import cluster, config_with, wait_for
from tests.support.env import HANG_S
from tests.support.interop.grpc_drivers import CLIENTS
from tests.support.interop.grpc_features import bodies, open_session, take, wait_for_count
from tests.support.interop.target import Target

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]


@pytest.mark.parametrize("client", CLIENTS)
def test_a_first_program_and_a_check_back_after_a_failover(tmp_path, client):
    with (
        cluster(tmp_path / "data", "--no-restart", config=config_with(transaction_check_interval_ms=2_000)) as running,
        open_session(Target(running.namesrv, 1), client, tmp_path) as session,
    ):
        running.leader()
        first, *_, last = sorted(running.brokers(), key=running.address)
        # Neither the topic nor the group exists, and the access point is a broker.
        newcomer = evolve(session, word="new", endpoint="{}:{}".format(*running.address(last)))
        delivered = newcomer.push()
        newcomer.producer().send("first")
        assert bodies(wait_for_count(delivered, 1)) == ["first"]
        assert "CONSUME_POP" in repr(session.mq.admin.consumer_connections(newcomer.group))

        session.create("TRANSACTION")
        asked = []
        producer = session.producer(lambda message: asked.append(message) or "COMMIT")
        producer.send("open", mode="transaction")
        running.kill(first)
        wait_for(lambda: asked, HANG_S, "the check-back")
        assert bodies(take(session.simple(), 1)) == ["open"]
