"""The simulator's careless tenant. The injected bugs of `chaos.selftest.tenants` show that its checks work."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from chaos.sim.full.plan import TENANT, draw_plan
from chaos.sim.full.run import run_plan
from chaos.sim.full.tenant.requests import Requests
from chaos.sim.full.tenant.shapes import shapes_of
from tests.support.broker.secured import Request, secured


async def test_the_tenant_finds_the_required_fields_and_the_body_of_every_request(tmp_path: Path) -> None:
    requests = Requests(Random(0), {"topic|topicname": "payroll", "(consumer|src|dest)?group|groupname": "accounts"})
    async with secured(tmp_path) as rig:
        for shape in shapes_of(rig.cluster.nodes[rig.leader].router.routes):
            command = requests.command(shape)
            assert command.body or "BATCH" not in shape.code.name
            remark = (await rig.ask("other", Request(command.code, command.ext, command.body))).remark or ""
            assert "> is null" not in remark and "body" not in remark, shape


@pytest.mark.slow
def test_a_seed_with_the_tenant_is_clean_and_replays() -> None:
    plan = draw_plan(30)
    first, second = run_plan(plan), run_plan(plan)
    assert TENANT in plan.workloads and first.counts["careless_requests"] > 1_000
    assert (first.violation, first.trace_hash) == (None, second.trace_hash)
