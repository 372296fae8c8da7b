"""Every request code is sent by every kind of user, to a leader and to a follower."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.remoting.codes import RequestCode
from tests.support.broker.access_examples import EXAMPLES, Example
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.secured import NO_KEY, USERS, WRONG_KEY, Secured, secured

SENDERS = (NO_KEY, WRONG_KEY, *(user.name for user in USERS))


def test_every_route_has_an_example(tmp_path: Path) -> None:
    assert sorted(code for examples in EXAMPLES.values() for code in examples) == sorted(ProcessorRig(tmp_path).routes)


async def walk(rig: Secured, code: RequestCode, example: Example, node: str) -> None:
    allowed = ["root", *example.allowed.split()]
    request = (await example.build(rig, "", node))._replace(code=code)
    for who in SENDERS:
        if who not in allowed:
            await rig.rejected(who, request, node)
    for who in allowed:
        request = (await example.build(rig, who, node))._replace(code=code)
        await rig.settle()
        before = rig.effects()
        response = await rig.ask(who, request, node)
        assert response.code == example.response, (code, who, response.remark)
        assert rig.effects() != before or not example.has_effect, (code, who)
        assert "has no permission" not in (response.remark or "")
        assert b"-secret" not in bytes(response.body)


@pytest.mark.parametrize("part", EXAMPLES)
async def test_only_users_with_the_right_are_served(tmp_path: Path, part: str) -> None:
    async with secured(tmp_path) as rig:
        for code, example in EXAMPLES[part].items():
            for node in (rig.leader, rig.follower):
                await walk(rig, code, example, node)
