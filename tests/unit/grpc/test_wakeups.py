"""A name server resumes only some of a user's relayed calls in each pass, whatever has ended their waits."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from broker.grpc.front import Front
from namesrv.access_point import POLL_TIMEOUT_S, AccessPoint
from namesrv.relay import Relay
from namesrv.wakeups import Wakeup, Wakeups
from quorate.access.config import AccessMode
from quorate.access.nodes import NodeProofs
from quorate.grpc.relay import CANCEL, RENEW_S, TELEMETRY, RelayedCall
from quorate.remoting.time_slices import USER_WAKEUPS_MAX, TimeSlices
from tests.support.broker.passes import at_most_per_pass
from tests.support.broker.secured import G, T, user
from tests.support.env import wait_until
from tests.support.grpc.client import ClientStream, GrpcClient
from tests.support.grpc.rig import NAME_SERVER, GrpcRig, grpc_rig, headers_of, open_telemetry, receive_request

CALLS: Final = 1_000
RECEIVE: Final = "ReceiveMessage"
ENFORCE: Final = AccessMode.ENFORCE


class Held:
    """Takes the place of a broker's front, and responds only to the settings of streams."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.methods: list[str] = []
        self.sources: list[Any] = []
        monkeypatch.setattr(Front, "serve_relayed", self._take)

    def _take(self, call: RelayedCall, source: Any) -> None:
        self.methods.append(call.method)
        self.sources.append(source)
        if call.method == TELEMETRY:
            source.respond([call.body])

    async def wait_for(self, count: int, method: str) -> None:
        await wait_until(lambda: self.methods.count(method) >= count, limit=1, what=f"{count} times {method}")


@contextmanager
def few_steps_per_pass() -> Iterator[None]:
    """Require that the tasks of well under half of the calls run in any one pass of the event loop."""
    steps = [0]

    class Passes(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            steps.append(0)

        def before_task_step(self, task: Any) -> None:
            steps[-1] += task.name.startswith("namesrv.access_point.")

    trio.lowlevel.add_instrument(passes := Passes())
    yield
    trio.lowlevel.remove_instrument(passes)
    assert 0 < max(steps) <= 5 * USER_WAKEUPS_MAX


@asynccontextmanager
async def waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> AsyncIterator[tuple[GrpcRig, Held, GrpcClient, list[ClientStream]]]:
    """Start `CALLS` streams or receives of one Rust client, and wait until they have reached the broker."""
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        held = Held(monkeypatch)
        client = await rig.connect(NAME_SERVER, headers_of("consumer") | {"x-mq-language": "RUST"})
        calls = [
            client.start(RECEIVE, receive_request(), timeout=60) if method == RECEIVE else open_telemetry(client, T, G)
            for _ in range(CALLS)
        ]
        await held.wait_for(CALLS, method)
        yield rig, held, client, calls


def jump(seconds: float) -> None:
    """Make all timers of the next `seconds` expire in one pass."""
    trio.lowlevel.current_clock().jump(seconds)


@pytest.mark.parametrize("method", [TELEMETRY, RECEIVE])
async def test_the_calls_of_a_closed_connection_end_in_turns(tmp_path: Path, monkeypatch: Any, method: str) -> None:
    async with waiting(tmp_path, monkeypatch, method) as (_rig, held, client, _calls):
        with few_steps_per_pass():
            client.close()
            await held.wait_for(CALLS, CANCEL)


async def test_streams_are_renewed_in_turns(tmp_path: Path, monkeypatch: Any) -> None:
    async with waiting(tmp_path, monkeypatch, TELEMETRY) as (_rig, held, _client, streams):
        for stream in streams:
            await stream.receive()
        with few_steps_per_pass():
            jump(RENEW_S)
            await held.wait_for(2 * CALLS, TELEMETRY)


@pytest.mark.parametrize("broker", ["responds", "is lost", "is silent"])
async def test_receives_end_in_turns(tmp_path: Path, monkeypatch: Any, broker: str) -> None:
    async with waiting(tmp_path, monkeypatch, RECEIVE) as (_rig, held, _client, calls):
        with few_steps_per_pass():
            if broker == "responds":
                for source in held.sources:
                    source.respond([])
                held.sources[0].connection.flush()
            elif broker == "is lost":
                held.sources[0].connection.close("test")
            else:
                jump(POLL_TIMEOUT_S)
            await wait_until(lambda: all(call.status for call in calls), limit=1)


async def test_receives_that_have_waited_for_a_dial_continue_in_turns(tmp_path: Path, monkeypatch: Any) -> None:
    async def prove_later(*arguments: Any) -> bool:
        await may_connect.wait()
        return await prove(*arguments)

    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        held, may_connect, prove = Held(monkeypatch), trio.Event(), NodeProofs.prove
        monkeypatch.setattr(NodeProofs, "prove", prove_later)
        client = await rig.connect(NAME_SERVER, headers_of("consumer"))
        with patch.object(Relay, "ask", autospec=True, side_effect=Relay.ask) as asked:
            for _ in range(CALLS):
                client.start(RECEIVE, receive_request())
            await wait_until(lambda: asked.call_count == CALLS)
        with few_steps_per_pass():
            may_connect.set()
            await held.wait_for(CALLS, RECEIVE)


async def test_the_streams_of_a_disabled_user_end_in_steps(tmp_path: Path, monkeypatch: Any) -> None:
    async with waiting(tmp_path, monkeypatch, TELEMETRY) as (rig, _held, _client, calls):
        with at_most_per_pass(CALLS // 3, AccessPoint, "_revoke"):
            rig.set_users(user("consumer", is_enabled=False))
            await wait_until(lambda: all(call.status for call in calls), limit=1)


async def test_a_cancelled_receive_and_another_user_go_ahead_of_a_burst() -> None:
    resumed: list[str] = []
    shared = Wakeups(SimpleNamespace(move_on_after=trio.move_on_after), TimeSlices())
    burst, other, receive = [Wakeup(shared, "busy") for _ in range(CALLS)], Wakeup(shared, "other"), trio.CancelScope()

    async def wait(name: str, wakeup: Wakeup, scope: trio.CancelScope) -> None:
        with scope:
            await wakeup.wait(60)
        resumed.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(shared.slices.run, trio.current_time)
        for wakeup in burst:
            nursery.start_soon(wait, "burst", wakeup, trio.CancelScope())
        nursery.start_soon(wait, "other", other, trio.CancelScope())
        nursery.start_soon(wait, "receive", Wakeup(shared, "busy"), receive)
        await wait_all_tasks_blocked()
        for wakeup in (*burst, other):
            wakeup.set()
        shared.call("busy", receive.cancel, is_urgent=True)
        await wait_until(lambda: len(resumed) == CALLS + 2)
        nursery.cancel_scope.cancel()
    assert {"other", "receive"} <= set(resumed[: 3 * USER_WAKEUPS_MAX])
    assert not shared.awake.total
