"""The simulator's careless tenant. The injected bugs of `chaos.selftest.tenants` show that its checks work."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from chaos.sim.full.plan import TENANT, draw_plan
from chaos.sim.full.run import run_plan
from chaos.sim.full.tenant.program import Tenant
from chaos.sim.full.tenant.requests import Requests
from chaos.sim.full.tenant.shapes import Shape, shapes_of
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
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
def test_a_seed_with_the_tenant_is_clean_and_replays(monkeypatch: pytest.MonkeyPatch) -> None:
    run, begin, ask = Tenant.run, Tenant._begin, Tenant._ask
    routed, called, sent, served = set[str](), set[str](), set[str](), set[str]()

    async def noting_run(self: Tenant, shapes: Sequence[Shape], methods: Any, foreign: Any) -> None:
        routed.update(shape.code.name for shape in shapes)
        called.update(methods)
        await run(self, shapes, methods, foreign)

    def noting_begin(self: Tenant, names: Sequence[str]) -> None:
        sent.update(names)
        begin(self, names)

    async def noting_ask(self: Tenant, commands: Sequence[Command], *patience_s: float) -> list[Command]:
        responses = await ask(self, commands, *patience_s)
        succeeded = {each.opaque for each in responses if each.code == ResponseCode.SUCCESS}
        served.update(RequestCode(each.code).name for each in commands if each.opaque in succeeded)
        return responses

    monkeypatch.setattr(Tenant, "run", noting_run)
    monkeypatch.setattr(Tenant, "_begin", noting_begin)
    monkeypatch.setattr(Tenant, "_ask", noting_ask)
    plan = draw_plan(30)
    first, second = run_plan(plan), run_plan(plan)
    assert TENANT in plan.workloads
    assert (first.violation, first.trace_hash) == (None, second.trace_hash)
    assert routed and called and sent == routed | called
    # A tenant that is turned away harms nobody. Only administrators may send about a third of the requests.
    assert {"SEND_MESSAGE_V2", "PULL_MESSAGE", "POP_MESSAGE", "LOCK_BATCH_MQ"} <= served
    assert len(served) > len(routed) / 2, sorted(routed - served)
