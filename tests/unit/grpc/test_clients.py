"""Each cell of the table of gRPC clients has its effect on the broker, and agrees with the manual."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import trio

from broker.pop.batcher import PopBatcher
from quorate.grpc import messages as pb
from quorate.grpc.clients import CLIENTS, CPP, DOTNET, GO, JAVA, NODE, PYTHON, RUST, traits_of
from quorate.grpc.routes import GroupRoute, Viewer, assigned_queues, route_queues
from quorate.grpc.settings import consumer_settings
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.codes import RequestCode
from quorate.remoting.message import SYSFLAG_COMPRESSED
from tests.support.broker.node_rig import send_ext
from tests.support.broker.secured import G, T
from tests.support.grpc.client import GrpcError
from tests.support.grpc.consumers import consumer, push_receive, send_bodies
from tests.support.grpc.rig import (
    NAME_SERVER,
    ack_request,
    grpc_rig,
    messages_in,
    open_telemetry,
    receive_request,
    status_in,
)

MANUAL = (Path(__file__).parents[3] / "docs/reference/grpc.md").read_text()
NAMES = {JAVA: "Java", GO: "Go", PYTHON: "Python", NODE: "Node", DOTNET: "C#", CPP: "C++", RUST: "Rust"}
MEMBERS = (("fd00::1", 1), ("fd00::2", 2), ("fd00::3", 3))
LIVE = (MEMBERS[2], MEMBERS[1])
every_client = pytest.mark.parametrize("language", [*NAMES, "UNKNOWN"])


def endpoint_sets(language: str, kind: str = "NORMAL") -> list[Any]:
    group = GroupRoute("broker-a", 3, 3, 6, LIVE, MEMBERS)
    queues = list(route_queues(pb.Resource(name=T), [group], [kind], Viewer(traits_of(language), uses_tls=False)))
    return [queue.broker.endpoints.addresses for queue in queues]


def settings_for(language: str, *, is_ordered: bool) -> Any:
    group = SubscriptionGroupConfig(group_name=G, consume_message_orderly=is_ordered)
    return consumer_settings(pb.Settings(), group, traits_of(language)).settings


@every_client
def test_a_client_that_cannot_skip_a_dead_member_gets_the_live_ones(language: str) -> None:
    ports = [address.port for address in endpoint_sets(language)[0]]
    assert ports == ([3, 2] if language in (DOTNET, RUST) else [1, 2, 3])


@every_client
def test_hosts_have_the_form_that_the_client_parses(language: str) -> None:
    form = {JAVA: "{}", GO: "{}", NODE: "ipv6:[{}]"}.get(language, "[{}]")
    first = endpoint_sets(language)[0][0]
    assert first.host == form.format(f"fd00::{first.port}")


@every_client
def test_a_client_that_reopens_streams_late_gets_several_endpoint_sets(language: str) -> None:
    sets = {tuple(address.port for address in each) for each in endpoint_sets(language, "TRANSACTION")}
    assert len(sets) == (3 if language in (GO, PYTHON) else 1)
    assert len(sets) == 1 or not set.intersection(*map(set, sets)), "no member has all streams"


@every_client
def test_a_client_that_overtakes_a_failed_message_receives_one_at_a_time(language: str) -> None:
    ordered, unordered = (settings_for(language, is_ordered=each).subscription for each in (True, False))
    assert ordered.receive_batch_size == (1 if language in (GO, DOTNET, RUST) else 32)
    assert unordered.receive_batch_size > 1


@every_client
async def test_such_a_client_gets_one_ordered_message_even_if_it_asks_for_more(tmp_path: Path, language: str) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_bodies(rig, b"1", b"2")
        got = await push_receive(await consumer(rig, "c", language=language), batch_size=32)
        assert len(got) == (1 if language in (GO, DOTNET, RUST) else 2)


def test_an_assignment_stays_the_same_when_its_topic_becomes_read_only() -> None:
    viewer = Viewer(traits_of(CPP), uses_tls=False)
    writable, read_only = (
        list(assigned_queues(pb.Resource(name=T), [group], [], viewer, is_ordered=True))
        for group in (GroupRoute("a", 3, 3, perm, LIVE, MEMBERS) for perm in (6, 4))
    )
    assert writable == read_only != []


@every_client
def test_a_client_that_bounds_its_receives_gets_large_ones(language: str) -> None:
    size = settings_for(language, is_ordered=False).subscription.receive_batch_size
    assert size == (256 if language in (JAVA, GO, NODE, DOTNET) else 32)


@every_client
def test_only_node_gets_an_exponential_back_off(language: str) -> None:
    assert settings_for(language, is_ordered=False).backoff_policy.HasField("exponential_backoff") == (language == NODE)


async def test_a_client_that_compares_the_name_gets_one_address_over_tls(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        counts = {}
        for language in NAMES:
            client = await rig.connect(NAME_SERVER, {"x-mq-language": language, ":scheme": "https"})
            (route,) = await client.call("QueryRoute", pb.QueryRouteRequest(topic={"name": T}), timeout=3)
            counts[language] = len({at.port for each in route.message_queues for at in each.broker.endpoints.addresses})
        assert counts == {JAVA: 3, GO: 3, PYTHON: 1, NODE: 1, DOTNET: 3, CPP: 1, RUST: 3}


async def test_only_rust_is_routed_through_its_name_server(tmp_path: Path) -> None:
    request = pb.QueryRouteRequest(topic={"name": T}, endpoints={"addresses": [{"host": "access.point", "port": 1}]})
    async with grpc_rig(tmp_path) as rig:
        for language in NAMES:
            (route,) = await (await consumer(rig, "c", NAME_SERVER, language)).call("QueryRoute", request, timeout=3)
            assert (route.message_queues[0].broker.endpoints == request.endpoints) == (language == RUST), language


async def test_only_node_gets_a_status_on_a_rejected_stream(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        codes = {}
        for language in NAMES:
            stream = open_telemetry(await consumer(rig, "c", language=language), "not a topic")
            with suppress(GrpcError):
                codes[language] = (await stream.receive()).status.code
        assert codes == {NODE: pb.Code.BAD_REQUEST}


@every_client
async def test_the_next_receive_confirms_a_response_only_if_the_client_has_one_loop(
    tmp_path: Path, language: str
) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c", language=language)
        client.ignore_pings()
        (first,) = await push_receive(client, attempt_id="a")
        assert await push_receive(client, attempt_id="b") == []
        await trio.sleep(3)
        assert await push_receive(client, attempt_id="c") == ([] if language in (JAVA, GO, NODE, CPP) else [first])


@pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])
@pytest.mark.parametrize("fault", ["connection breaks", "deadline"])
async def test_a_client_that_keeps_a_cut_response_gets_the_rest(tmp_path: Path, fault: str, is_ordered: bool) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, *[bytes([number]) * 20_000 for number in range(8)])
        client = await consumer(rig, "c", language=CPP)
        client.opens_window = False  # the response stalls after 64 KiB
        stream, got = client.start("ReceiveMessage", receive_request(wait_s=20, auto_renew=True), timeout=23), []
        with trio.move_on_after(23 if fault == "deadline" else 1):
            while (response := await stream.receive()) is not None:
                got += [response.message] * response.HasField("message")
        assert len(got) == 3
        if fault == "deadline":
            stream.cancel()
            client.opens_window = True
            client.h2.increment_flow_control_window(1 << 20)
        else:
            client.close()
            client = await consumer(rig, "c", language=CPP)
        for message in got:
            await client.call("AckMessage", ack_request(message))
        rest = await push_receive(client, 3, attempt_id="b")
        assert [message.body[0] for message in rest] == [3, 4, 5, 6, 7]


@pytest.mark.parametrize("language", [DOTNET, NODE, RUST])
@pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])
async def test_a_message_that_a_client_rejects_becomes_a_dead_letter_and_holds_up_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_ordered: bool, language: str
) -> None:
    monkeypatch.setattr("broker.grpc.receive.RESPONSE_BYTES", limit := 5_000)
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic(queues=1)
        await rig.create_group(consumeMessageOrderly=is_ordered, retryMaxTimes=1)
        client, got = await consumer(rig, "c", language=language), []
        assert await push_receive(client) == []
        await send_bodies(rig, b"before", bytes(limit), b"after")
        is_rejected, attempt = False, 0
        for _ in range(20):
            attempt += not (is_rejected and language == NODE)  # Node keeps its attempt id after any error
            messages = await push_receive(client, 1, attempt_id=str(attempt))
            for message in () if (is_rejected := any(each.ByteSize() > limit for each in messages)) else messages:
                got.append(message.body)
                await client.call("AckMessage", ack_request(message))
        assert got == [b"before", b"after"]
        assert rig.broker().state.queues.max_offset(f"%DLQ%{G}", 0) == 1


@pytest.mark.parametrize("language", [JAVA, DOTNET])
async def test_a_corrupt_body_that_a_client_rejects_becomes_a_dead_letter(tmp_path: Path, language: str) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=True, retryMaxTimes=0)
        client = await consumer(rig, "c", language=language)
        assert await push_receive(client) == []
        await rig.admin(RequestCode.SEND_MESSAGE_V2, {**send_ext(topic=T), "f": SYSFLAG_COMPRESSED}, b"corrupt")
        for attempt in range(8):
            await push_receive(client, 1, attempt_id=str(attempt))
        assert rig.broker().state.queues.max_offset(f"%DLQ%{G}", 0) == (language == DOTNET)


async def test_a_message_that_stays_compressed_comes_alone(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic(queues=1)
        client = await consumer(rig, "c", language=NODE)
        assert await push_receive(client) == []
        await send_bodies(rig, b"good")
        await rig.admin(RequestCode.SEND_MESSAGE_V2, {**send_ext(topic=T), "e": 0, "f": SYSFLAG_COMPRESSED}, b"corrupt")
        for body in b"good", b"corrupt":
            (got,) = await push_receive(client, 1, attempt_id=body.decode())
            assert (got.body, got.system_properties.delivery_attempt) == (body, 1)


@pytest.mark.parametrize("is_push", [True, False], ids=["push", "simple and ordered"])
async def test_a_response_that_is_being_read_from_disk_is_not_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_push: bool
) -> None:
    """Rust's push consumer has several receives in flight, and so has a simple consumer with several threads."""
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=not is_push)
        client, raft = await consumer(rig, "c", language=RUST), rig.broker().raft
        request = receive_request(auto_renew=is_push, attempt_id=None)
        assert not messages_in(await client.call("ReceiveMessage", request))
        await send_bodies(rig, b"once")
        read, is_reading, has_read = raft.read_cold_parts, trio.Event(), trio.Event()

        async def read_slowly(parts: Any) -> Any:
            is_reading.set()
            await has_read.wait()
            return await read(parts)

        monkeypatch.setattr(raft, "read_cached", lambda *_: None)
        monkeypatch.setattr(raft, "read_cold_parts", read_slowly)
        first = client.start("ReceiveMessage", request)
        await is_reading.wait()
        with patch.object(PopBatcher, "capacity", return_value=0):  # another receive fails meanwhile
            assert status_in(await client.call("ReceiveMessage", request)).code == pb.Code.TOO_MANY_REQUESTS
        assert not messages_in(await client.call("ReceiveMessage", request))
        has_read.set()
        assert [each.body for each in messages_in(await first.responses())] == [b"once"]
        assert not messages_in(await client.call("ReceiveMessage", request))


@pytest.mark.parametrize("language", CLIENTS)
def test_the_manual_has_the_same_table(language: str) -> None:
    row = next(line for line in MANUAL.splitlines() if line.startswith(f"| {NAMES[language]} |"))
    _name, dials, verifies, batch, receives, stream = row.strip("| ").split(" | ")
    traits = CLIENTS[language]
    assert dials == {"any": "any that is up", "first": "the first", "all": "all in turn"}[traits.dials]
    assert (verifies == "yes", batch == "goes on") == (traits.verifies_name, traits.overtakes_failed)
    assert (receives == "one") == traits.has_one_loop
    assert (stream == "after minutes") == traits.reopens_stream_late


@pytest.mark.parametrize(
    ("client", "limit"), [("C#", "no more check-backs"), ("C++", "keeps its first endpoints for ever")]
)
def test_the_manual_names_a_remedy_for_a_client_that_does_not_recover(client: str, limit: str) -> None:
    (row,) = [line for line in MANUAL.splitlines() if limit in line]
    assert row.startswith(f"| {client} ") and "restart" in row.split(" | ")[-1].lower()
