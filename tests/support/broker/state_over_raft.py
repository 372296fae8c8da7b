"""The broker's state machine over a real Raft group, without the request handlers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from broker.counters import SendCounters
from broker.loop import NodeLoop
from broker.produce.due_times import DueTimes
from broker.produce.service import SendService
from broker.remoting.send import SendProcessor
from broker.state.machine import BrokerState
from broker.state.maintenance import Maintenance
from broker.timers.delay_service import DelayService
from dledger.config import GroupConfig
from dledger.group import RaftGroup
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.runtime.logs import get_logger
from tests.support.broker.memory import MemoryConnection
from tests.support.broker.state_kit import frame_of, make_config, send_fields
from tests.support.env import test_env, wait_until


class Broker:
    """State, group and send processor of one node."""

    def __init__(self, folder: Path, *, segment_bytes: int = 4 * 1024 * 1024, **changes: Any) -> None:
        group = GroupConfig(
            cluster="DefaultCluster",
            group="broker-a",
            node_id="n0",
            peers={"n0": ("127.0.0.1", 0)},
            data_dir=f"{folder}/raft",
            format_if_empty=True,
            segment_bytes=segment_bytes,
        )
        env = test_env(folder)
        config = make_config(str(folder), group=group, **changes)
        log = get_logger("test")
        loop = NodeLoop(env.clock, log)
        self.state = state = BrokerState(env, config, log, loop, lambda state: RaftGroup(env, group, state, log))
        self.raft = state.raft
        self.send = SendProcessor(
            state, loop, SendService(state, loop, DueTimes(state, loop), SendCounters(env.clock.monotonic))
        )
        self.conn = MemoryConnection()

    async def put_all(self, bodies: list[bytes], properties: str = "", queue_id: int = 0) -> list[dict[str, str]]:
        """Send, wait for every answer, return their fields in order."""
        for number, body in enumerate(bodies):
            fields = send_fields("T", f"UNIQ_KEY\x01{body.decode()}\x02{properties}", queue_id=queue_id)
            self.send.handle_send(frame_of(RequestCode.SEND_MESSAGE_V2, number, fields, body), self.conn)
        data = bytearray()

        def answered() -> bool:
            data.extend(self.conn.take())
            return len(FrameReader().parse(bytes(data))) == len(bodies)

        await wait_until(answered, what="all answers")
        answers = {command.opaque: command for command in map(decode_frame, FrameReader().parse(bytes(data)))}
        assert {answer.code for answer in answers.values()} == {ResponseCode.SUCCESS}
        return [answers[number].ext for number in range(len(bodies))]


@asynccontextmanager
async def running(folder: Path, *, clean: bool = False, **changes: Any) -> AsyncIterator[Broker]:
    broker = Broker(folder, **changes)
    async with trio.open_nursery() as nursery:
        await nursery.start(broker.raft.run)
        await nursery.start(Maintenance(broker.state).run)
        await nursery.start(DelayService(broker.state).run)
        await wait_until(lambda: broker.state.is_ready_leader, what="leadership")
        yield broker
        if clean:
            await broker.state.checkpoint()
            await broker.raft.stop_gracefully()
            await broker.state.close()
        nursery.cancel_scope.cancel()
