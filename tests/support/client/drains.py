"""Drains Raft groups of a simulated cluster."""

from contextlib import asynccontextmanager

import quorate
from quorate.cli import drain as cli
from quorate.cli.exits import Failure


async def release(drain, name):
    """Take the last steps of a drain, whatever the Raft group still holds."""
    await drain.release(name, await drain.close(name))


def drain_command(monkeypatch, namesrv, env):
    """Return a function that runs `quorate raft drain` on the cluster's clock, and returns its exit code."""

    @asynccontextmanager
    async def connected(_target):
        async with quorate.connect(namesrv, env=env) as mq:
            yield mq

    async def run(group="broker-b", **options):
        defaults = dict.fromkeys(("is_preview", "is_undo", "accepts_reordering", "as_json"), False)
        options = defaults | {"abandoned": (), "wait_s": 60} | options
        try:
            await cli.drain.callback.__wrapped__(target=(namesrv, None, None), group=group, **options)
        except Failure as failure:
            return failure.exit_code
        return 0

    monkeypatch.setattr(cli, "connected", connected)
    return run
