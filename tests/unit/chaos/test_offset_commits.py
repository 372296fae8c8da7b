"""The workloads know whether an offset commit was retried, however quickly that happened."""

from __future__ import annotations

import pytest

from broker.service import OUTCOME_UNKNOWN
from chaos.workloads.offsets import commit
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from tests.support.client.fake_cluster import fake_client


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_commit_reports_its_retry(failures: int) -> None:
    errors = [(ResponseCode.SYSTEM_ERROR, OUTCOME_UNKNOWN.message)] * failures

    def refuse(request: Command) -> tuple[int, str] | None:
        return errors.pop() if errors and request.code == RequestCode.UPDATE_CONSUMER_OFFSET else None

    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        cluster.groups["broker-a"].refuse = refuse
        reader = mq.pull_consumer("g")
        queue = (await reader.queues("t"))[0]
        assert await commit(reader, queue, 7) == bool(failures)
        assert await reader.query(queue) == 7
