"""Pops wait for the memory of their responses, so that a large message for many groups disconnects no reader."""

from __future__ import annotations

import tracemalloc
import zlib
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from broker.pop.memory import STALLED_S
from quorate._limits import LARGE_POP_BYTES, UNSENT_BYTES, USER_POP_BYTES
from quorate.access.config import AccessMode
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import encode_command
from quorate.remoting.message import SYSFLAG_COMPRESSED
from quorate.runtime.env import Stream
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import G, H, Request, T, U, create_topic, pop, secured, send
from tests.support.env import wait_until
from tests.support.grpc.rig import NAME_SERVER, grpc_rig, messages_in, receive_request, send_request

BODY = bytes(4_000_000)
GROUPS = UNSENT_BYTES // len(BODY) + 12
LOG = {"segment_bytes": 16 << 20}


@pytest.mark.parametrize("at", ["leader", "follower"])
async def test_a_large_message_reaches_every_waiting_group(tmp_path: Path, at: str) -> None:
    async def receive(group: str) -> None:
        request, code = pop("large", group, pollTime=20_000), int(ResponseCode.POLLING_TIMEOUT)
        while code == ResponseCode.POLLING_TIMEOUT:  # a forwarded pop waits only briefly
            code = (await rig.ask("root", request, getattr(rig, at), via=group)).code
        assert code == ResponseCode.SUCCESS

    async with secured(tmp_path, group=LOG) as rig:
        await rig.ok("root", create_topic("large"))
        async with trio.open_nursery() as nursery:
            for number in range(GROUPS):
                nursery.start_soon(receive, f"G{number}")
            await wait_until(lambda: len(rig.broker().pop_waits) == GROUPS)
            await rig.ok("root", send("large", body=BODY))
        assert not rig.broker().pops.memory.reserved.total


@pytest.mark.parametrize("at", ["leader", "follower", NAME_SERVER])
@pytest.mark.parametrize("form", ["plain", "compressed"])
async def test_a_large_message_reaches_every_waiting_grpc_group(tmp_path: Path, at: str, form: str) -> None:
    async def receive(group: str) -> None:
        client = await rig.connect(getattr(rig, at, at))
        responses = await client.call("ReceiveMessage", receive_request(group=group, wait_s=20), timeout=30)
        assert [len(each.body) for each in messages_in(responses)] == [len(BODY)]

    async with grpc_rig(tmp_path, 3, group=LOG) as rig, trio.open_nursery() as nursery:
        for number in range(GROUPS):
            nursery.start_soon(receive, f"G{number}")
        await wait_until(lambda: len(rig.broker().pop_waits) == GROUPS)
        if form == "plain":
            await rig.ok("SendMessage", send_request(body=BODY))
        else:
            await rig.admin(RequestCode.SEND_MESSAGE_V2, send(f=SYSFLAG_COMPRESSED).ext, zlib.compress(BODY))


async def test_a_message_without_memory_for_decompression_loses_no_attempt(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.receive(wait_s=0)
        rig.broker().raft.unsent_app_bytes = lambda *_: USER_POP_BYTES
        for body, expected in ((b"small", 1), (BODY, 0)):
            await rig.admin(RequestCode.SEND_MESSAGE_V2, send(f=SYSFLAG_COMPRESSED).ext, zlib.compress(body))
            assert len(await rig.receive()) == expected
        del rig.broker().raft.unsent_app_bytes
        assert [each.system_properties.delivery_attempt for each in await rig.receive()] == [1]
        assert not rig.broker().pops.memory.reserved.total


async def test_clients_that_do_not_read_delay_only_large_pops_of_their_user_and_only_briefly(tmp_path: Path) -> None:
    async with secured(tmp_path, group=LOG) as rig:
        env, memory = rig.cluster.env, rig.broker().pops.memory
        await rig.ok("other", pop(U, H))
        for topic in (U, "large"):
            await rig.ok("root", send(topic, body=BODY))
        for number in range(8):
            stream = await env.net.dial(*rig.broker().config.listen)
            await stream.send_parts([encode_command(await rig.signed("root", pop("large", f"G{number}")))])
        await wait_until(lambda: memory.unsent.nbytes > 6 * len(BODY))
        await rig.ok("other", pop(U, H))
        await rig.ok("root", pop())
        await rig.ok("root", pop("large", pollTime=int(1_500 * STALLED_S)))


@pytest.mark.parametrize(("turn", "user"), [("", ""), ("consumer", "consumer"), (" 10.0.0.1", "")])
async def test_only_a_nodes_unsent_responses_delay_the_large_pops_of_every_user(
    tmp_path: Path, turn: str, user: str
) -> None:
    async with secured(tmp_path, group=LOG) as rig:
        memory, reader = rig.broker().pops.memory, Mock(turn=turn)
        memory.unsent.hold(reader, 2 * USER_POP_BYTES, rig.cluster.env.clock.monotonic(), made_progress=True, user=user)
        assert memory.admits("other", (H, U, -1), 2 * LARGE_POP_BYTES) == bool(turn)
        memory.unsent.release(reader)


async def test_unauthenticated_readers_and_one_user_cannot_fill_the_pool_for_the_others(tmp_path: Path) -> None:
    async with secured(tmp_path, group=LOG) as rig:
        memory, now = rig.broker().pops.memory, rig.cluster.env.clock.monotonic()
        readers = [Mock(turn=turn) for turn in ("consumer", " ", " 10.0.0.1")]
        for reader in readers:
            memory.unsent.hold(reader, UNSENT_BYTES // 3, now, made_progress=True)
        assert memory.admits("other", (H, U, -1), 2 * LARGE_POP_BYTES)
        assert memory.admits("consumer", (H, T, -1), 100, through_follower=True), "a small pop waits for no client"
        assert not memory.admits("consumer", (H, T, -1), 2 * LARGE_POP_BYTES)
        for reader in readers:
            memory.unsent.release(reader)


async def test_a_full_connection_to_a_follower_delays_only_its_own_small_pops(tmp_path: Path) -> None:
    async with secured(tmp_path, group=LOG) as rig:
        for _ in range(2):
            await rig.ok("producer", send())
        rig.broker().raft.unsent_app_bytes = lambda *_: USER_POP_BYTES
        request = pop(maxMsgNums=1, initMode=0)
        assert (await rig.ask("consumer", request, rig.follower)).code != ResponseCode.SUCCESS
        assert (await rig.ask("consumer", request)).code == ResponseCode.SUCCESS


@pytest.mark.parametrize(("busy_users", "is_admitted"), [(1, True), (2, False)])
async def test_one_users_responses_for_a_follower_delay_no_pop_of_another(tmp_path, busy_users, is_admitted) -> None:
    async with secured(tmp_path, group=LOG) as rig:
        queued = {None: busy_users * USER_POP_BYTES, "consumer": USER_POP_BYTES, "other": 0}
        rig.broker().raft.unsent_app_bytes = lambda _since, user=None: queued[user]
        admits = rig.broker().pops.memory.admits
        assert admits("other", (H, U, -1), 2 * LARGE_POP_BYTES, through_follower=True) == is_admitted
        assert not admits("consumer", (G, T, -1), 2 * LARGE_POP_BYTES, through_follower=True)


async def test_a_forwarded_grpc_response_counts_for_its_user(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, nodes=3, mode=AccessMode.ENFORCE) as rig:
        await rig.receive(rig.follower, "root", wait_s=0)
        await rig.ok("SendMessage", send_request(body=b"marked"), who="root")
        send_app = rig.broker().raft.send_app = Mock(wraps=rig.broker().raft.send_app)
        await rig.receive(rig.follower, "root")
        assert [call.args[2] for call in send_app.call_args_list if b"marked" in call.args[1]] == ["root"]


async def test_an_ordered_pop_after_a_reset_waits_for_memory_and_then_starts_over(tmp_path: Path) -> None:
    async with secured(tmp_path, group=LOG) as rig:
        broker, request = rig.broker(), pop("large", order=True, initMode=0, invisibleTime=100)
        await rig.ok("root", send("large", body=BODY, e=0))
        await rig.ok("root", request)
        broker.offsets.resets.put(G, "large", 0, 0)
        broker.raft.unsent_app_bytes = lambda *_: USER_POP_BYTES
        responses = rig.in_background("root", Request(request.code, {**request.ext, "pollTime": 5_000}))
        await rig.cluster.env.clock.sleep(1)
        assert not responses
        del broker.raft.unsent_app_bytes
        await wait_until(lambda: responses)
        assert len(responses[0].body) > len(BODY)
        assert [each.times for each in broker.state.tables.pop_order.get((G, "large", 0)).messages] == [0]


async def test_an_idle_connection_does_not_keep_its_last_response(tmp_path: Path) -> None:
    async with secured(tmp_path, group=LOG) as rig:
        await rig.ok("root", send("large", body=BODY))
        await rig.settle()
        tracemalloc.start()
        try:
            for group in "ABC":
                await rig.ok("root", pop("large", group), via=group)
            kept = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/remoting/command.py")])
        finally:
            tracemalloc.stop()
        assert sum(trace.size for trace in kept.traces) < len(BODY)


async def test_slow_readers_of_one_user_do_not_stop_the_large_pops_of_another(tmp_path: Path) -> None:
    async def read_slowly(stream: Stream) -> None:
        with suppress(trio.BrokenResourceError):
            while await stream.receive_some():
                await env.clock.sleep(STALLED_S / 10)

    async with secured(tmp_path, group=LOG) as rig:
        env, memory = rig.cluster.env, rig.broker().pops.memory
        await rig.ok("other", pop(U, H))
        await rig.ok("other", send(U, body=bytes(2 * LARGE_POP_BYTES)))
        position = position_of(await rig.ok("producer", send(body=BODY)))
        view = Request(RequestCode.VIEW_MESSAGE_BY_ID, {"topic": T, "offset": position})
        for _ in range(GROUPS):
            stream = await env.net.dial(*rig.broker().config.listen)
            await stream.send_parts([encode_command(await rig.signed("consumer", view))])
            rig.nursery.start_soon(read_slowly, stream)
        await wait_until(lambda: memory.unsent.nbytes > UNSENT_BYTES - USER_POP_BYTES)
        await rig.ok("other", pop(U, H))
