"""No single request of an ordinary user makes one pass of the event loop long, whether it succeeds or not."""

from __future__ import annotations

import gzip
import zlib
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import trio.testing

from broker.grpc.gate import Gate
from broker.monitoring import group_reports
from broker.remoting.incremental import STEPS_AT_ONCE
from broker.service import ignore_result
from broker.state import deletions
from broker.state.deletions import TOPICS_PER_ENTRY
from broker.state.offsets import OffsetTable
from broker.state.pop_batches import PopTable
from broker.state.reader import LARGE_RECORD_BYTES
from broker.storage.consume_queue import QueueTable
from broker.storage.records import decode_record
from broker.transactions.checkback_sender import CheckBackSender
from broker.transactions.resolve import Decision
from dledger.group import RaftGroup
from quorate._limits import CONNECTION_GROUPS, GRPC_CLIENT_TOPICS, GRPC_SEND_MESSAGES, OBJECT_MEMBERS, REQUEST_RIGHTS
from quorate.access.config import AccessMode
from quorate.access.control import Principal
from quorate.grpc import messages as pb
from quorate.grpc.http2 import GrpcCode
from quorate.grpc.wire import field
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import RequestCode as Code
from quorate.remoting.codes import ResponseCode
from quorate.remoting.connection import NEW_BYTES
from quorate.remoting.message import SYSFLAG_COMPRESSED
from quorate.remoting.time_slices import TimeSlices
from tests.support.broker.node_rig import send_ext
from tests.support.broker.passes import at_most_per_pass, lines_per_pass, set_step_clock, slow_clock
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import G, Request, Secured, T, commit, create_topic, heartbeat, secured, send, user
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import grpc_rig, headers_of, send_request, status_in

LINES_MAX = 400_000
"""About 100 ms."""
MANY = 20_000
WIDE = f"{T}-wide"
OWNER = user("owner", f"All Topic:{T}*", f"All Group:{G}*", *(f"All Topic:exact-{number}" for number in range(900)))
NAMES = [f"{T}{number}" for number in range(CONNECTION_GROUPS)]
RETRIES = [f"%RETRY%{G}_{T}{'_' * 200}{number}" for number in range(2_000)]
CLEAN = {"groupName": G, "cleanOffset": "true"}
OK, DENIED, MALFORMED = ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION, ResponseCode.SYSTEM_ERROR


def lock(topics: list[str]) -> Request:
    queues = [{"topic": topic, "brokerName": "broker-a", "queueId": 0} for topic in topics]
    return Request(Code.LOCK_BATCH_MQ, body={"consumerGroup": G, "clientId": "c", "mqSet": queues})


def stats(topics: list[str]) -> Request:
    return Request(Code.GET_CONSUME_STATS, {"consumerGroup": G, "topicList": ";".join(topics)})


def groups(*rows: dict) -> Request:
    return Request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, body={"groupConfigList": list(rows)})


def attributes(count: int) -> dict:
    return {"groupName": G, "attributes": {f"-k{number}": "" for number in range(count)}}


REQUESTS = {
    "progress in as many topics as allowed": (lambda: stats(NAMES[: REQUEST_RIGHTS - 1]), OK),
    "progress in more topics": (lambda: stats(NAMES), DENIED),
    "locks in many topics": (lambda: lock(NAMES), DENIED),
    "locks in many retry topics": (lambda: lock(RETRIES), DENIED),
    "many locks in one retry topic": (lambda: lock(RETRIES[:1] * 2_000), OK),
    "many subscriptions to retry topics": (lambda: heartbeat("c", {G: RETRIES}), OK),
    "many producer groups": (
        lambda: Request(
            Code.HEART_BEAT, body={"clientID": "c", "producerDataSet": [{"groupName": name} for name in NAMES] * 2}
        ),
        OK,
    ),
    "a list as a name": (lambda: groups({"groupName": [{"k": 1}] * 10_000}), DENIED),
    "a list of groups with many attributes": (lambda: groups(*[attributes(OBJECT_MEMBERS)] * 14), OK),
    "a listed group with too many attributes": (lambda: groups(attributes(120_000)), MALFORMED),
    "a group with too many attributes": (
        lambda: Request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=attributes(90_000)),
        MALFORMED,
    ),
    "a malformed batch": (lambda: send(body=b"\0\0\0\x05x" * 500_000, m="true"), ResponseCode.MESSAGE_ILLEGAL),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_a_request_with_many_items_keeps_passes_short(tmp_path: Path, name: str) -> None:
    build, code = REQUESTS[name]
    async with secured(tmp_path) as rig:
        rig.set_users(OWNER)
        await rig.ok("root", Request(Code.UPDATE_BROKER_CONFIG, body=b"clientMessagesPerSecond=1000000\n"))
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with lines_per_pass() as lines:
            response = await rig.ask("owner", build())
        assert (response.code, max(lines) < LINES_MAX) == (code, True), (response.remark, max(lines))


def tagged(number: int) -> Request:
    """Build a heartbeat with the same tags as any other, in its own order."""
    tags = [f"t{each}" for each in range(6_000)]
    subscription = {"topic": f"{T}{number}", "subString": "||".join(tags[number:] + tags[:number])}
    consumer = {"groupName": G, "subscriptionDataSet": [subscription]}
    return Request(Code.HEART_BEAT, body={"clientID": f"c{number}", "consumerDataSet": [consumer]})


async def members_with_tags(rig: Secured) -> None:
    for number in range(12):
        await rig.ok("owner", tagged(number), via=f"c{number}")


async def stored_subscriptions(rig: Secured) -> None:
    for number in range(12):
        await rig.ok("owner", heartbeat("c", {f"{G}{number}": NAMES[:4_000]}), via="first")


async def wide_topic(rig: Secured) -> None:
    await rig.ok("owner", resize(MANY))
    await rig.ok("owner", Request(Code.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": WIDE, "group": G, "isForce": "true"}))


async def retry_topics(rig: Secured) -> None:
    await wide_topic(rig)
    for name in NAMES[:30]:
        for topic in name, f"%RETRY%{G}-source_{name}":
            await rig.ok("root", create_topic(topic))
            await rig.ok("root", commit(topic, f"{G}-source"))
    await rig.settle()


def resize(queues: int, times: int = 1) -> Request:
    row = {"topicName": WIDE, "readQueueNums": queues, "writeQueueNums": MANY, "perm": 6}
    return Request(Code.UPDATE_AND_CREATE_TOPIC_LIST, body={"topicConfigList": [row] * times})


SMALL_REQUESTS = {
    "connections": (members_with_tags, Request(Code.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": G})),
    "a heartbeat without subscriptions": (
        stored_subscriptions,
        Request(
            Code.HEART_BEAT,
            body={
                "clientID": "c",
                "withoutSub": True,
                "consumerDataSet": [{"groupName": f"{G}{n}"} for n in range(12)],
            },
        ),
    ),
    "a list that closes queues": (wide_topic, resize(1, times=30)),
    "the deletion of a group": (
        retry_topics,
        Request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": f"{G}-source", "cleanOffset": "true"}),
    ),
}


@pytest.mark.parametrize("name", SMALL_REQUESTS)
async def test_a_small_request_about_much_state_keeps_passes_short(tmp_path: Path, name: str) -> None:
    prepare, request = SMALL_REQUESTS[name]
    async with secured(tmp_path) as rig:
        rig.set_users(OWNER)
        await prepare(rig)
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with lines_per_pass() as lines:
            await rig.ok("owner", request)
        assert max(lines) < LINES_MAX


async def test_the_details_of_a_group_normalise_its_filters_in_steps(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        rig.set_users(OWNER)
        await members_with_tags(rig)
        with at_most_per_pass(3, group_reports, "_filters_of"):
            await rig.ok("owner", Request(Code.GROUP_DETAILS, {"consumerGroup": G}))


@pytest.mark.parametrize(("topics", "code"), [(GRPC_CLIENT_TOPICS, "OK"), (GRPC_CLIENT_TOPICS + 1, "INVALID_ARGUMENT")])
async def test_the_topics_of_a_grpc_client_are_limited(tmp_path: Path, topics: int, code: str) -> None:
    settings = pb.Settings(publishing=pb.Publishing(topics=[pb.Resource(name=name) for name in NAMES[:topics]]))
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        streams = [(await rig.client()).open("Telemetry", headers=headers_of("topic-owner")) for _ in range(10)]
        set_step_clock(rig.broker(), slow_clock().monotonic)
        for stream in streams:
            stream.send(pb.TelemetryCommand(settings=settings))
            try:
                assert pb.Code((await stream.receive()).status.code).name == code
            except GrpcError as error:
                assert GrpcCode(error.code).name == code
                return
        with at_most_per_pass(4, Gate, "withdrawn"):
            rig.set_users(user("newcomer"))
            await trio.testing.wait_all_tasks_blocked()


async def test_a_burst_of_reports_on_a_wide_topic_keeps_passes_short(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        ext = {"topic": WIDE, "readQueueNums": 600, "writeQueueNums": 600, "perm": 6}
        await rig.ok("root", Request(Code.UPDATE_AND_CREATE_TOPIC, ext))
        with at_most_per_pass(2 * STEPS_AT_ONCE, QueueTable, "offsets_of"):
            pending = [rig.in_background("root", Request(Code.TOPIC_DESCRIBE, {"topic": WIDE})) for _ in range(30)]
            await wait_until(lambda: all(pending))
        assert {each[0].code for each in pending} == {OK}


async def test_a_wide_topic_is_routed_in_steps_without_unknown_fields(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        await rig.create_topic(WIDE, MANY)
        set_step_clock(rig.broker(), slow_clock().monotonic)
        request = pb.QueryRouteRequest.FromString(field(1, field(2, WIDE.encode()) + field(9, bytes(500))))
        with lines_per_pass() as lines:
            route = await rig.ok("QueryRoute", request, who="other")
        assert [queue.id for queue in route.message_queues] == list(range(MANY))
        assert max(lines) < MANY and route.ByteSize() < 200 * MANY


@pytest.mark.parametrize("count", [GRPC_SEND_MESSAGES, 5 * MANY])
async def test_a_send_to_many_topics_keeps_passes_short(tmp_path: Path, count: int) -> None:
    messages = [pb.Message(topic=pb.Resource(name=f"{T}{number}")) for number in range(count // 2)]
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        with lines_per_pass() as lines:
            response = await rig.call("SendMessage", pb.SendMessageRequest(messages=messages), who="topic-owner")
        assert status_in(response).code not in (pb.Code.OK, pb.Code.FORBIDDEN) and max(lines) < LINES_MAX


async def test_a_user_has_one_administrative_change_in_the_log_at_a_time(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        rig.set_users(OWNER)
        names, groups_table = [f"{G}{number}" for number in range(20)], rig.broker().state.groups
        await rig.ok("owner", groups(*({"groupName": name} for name in names)))
        uncommitted = []
        groups_table.on_outdated.append(lambda _name: uncommitted.append(len(list(groups_table.pending_keys()))))
        deletions = [Request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": name}) for name in names]
        pending = [rig.in_background("owner", deletion) for deletion in deletions]
        await wait_until(lambda: all(pending))
        assert {each[0].code for each in pending} == {OK} and max(uncommitted) == 1


async def test_the_deletion_of_many_topics_scans_each_table_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        rig.set_users(OWNER)
        await retry_topics(rig)
        with at_most_per_pass(2, PopTable, "_remove"), at_most_per_pass(1, OffsetTable, "remove_topics"):
            await rig.ok("root", SMALL_REQUESTS["the deletion of a group"][1])


@pytest.mark.parametrize("purges", [1_024, 20])
@pytest.mark.parametrize("is_topic", [True, False])
async def test_many_retry_topics_are_deleted_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_topic: bool, purges: int
) -> None:
    monkeypatch.setattr("broker.state.deletions.PURGED_ROWS_PER_ENTRY", 8 * purges)
    pairs = [(f"{G}{number}", T) if is_topic else (G, f"{T}{number}") for number in range(3 * TOPICS_PER_ENTRY)]
    names = {f"%RETRY%{group}+{topic}" for group, topic in pairs}
    deletion = Request(Code.DELETE_TOPIC_IN_BROKER, {"topic": T})
    async with secured(tmp_path) as rig:
        state = rig.broker().state
        state.proposer.propose_ops([("topic_put", TopicConfig(topic_name=name)) for name in names], ignore_result)
        await wait_until(lambda: names <= state.topics.committed.keys())
        for name in names:
            state.proposer.append(name.encode(), 0, 0, 0, 0, bytes(8), 0, b"retry", b"")
        uncommitted = []
        state.topics.on_outdated.append(lambda _name: uncommitted.append(len(list(state.topics.pending_keys()))))
        with at_most_per_pass(purges, deletions, "floor_operation"):
            await rig.ok("root", deletion if is_topic else Request(Code.DELETE_SUBSCRIPTIONGROUP, CLEAN))
        assert (state.topics.get(T) if is_topic else state.groups.get(G)) is None
        assert not any(low < high for low, high in (state.queues.offsets_of(name, 0) for name in names))
        await wait_until(lambda: names.isdisjoint(state.topics.committed))
        assert max(uncommitted) <= TOPICS_PER_ENTRY


async def test_the_rights_on_a_retry_topic_do_not_depend_on_the_number_of_its_readers(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        rig.set_users(OWNER)
        await rig.ok("root", create_topic(name := f"%RETRY%{G}"))
        rows = [[f"{G}{number}", name, 0, 0] for number in range(2_000)]
        rig.broker().state.proposer.propose_op(("offsets", rows), ignore_result)
        await wait_until(lambda: rig.broker().state.offsets.readers_of(name))
        with lines_per_pass() as lines:
            await rig.ok("owner", stats([name] * 300))
        assert max(lines) < LINES_MAX


async def test_the_first_request_of_a_connection_waits_for_the_turn_of_its_user(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        with patch.object(TimeSlices, "has_budget", False), patch.object(TimeSlices, "wait") as wait:
            await rig.ok("other", heartbeat("c", {}), via="new")
        wait.assert_called_once_with("other")


async def test_a_user_can_have_only_so_much_decompressed(tmp_path: Path) -> None:
    system = pb.SystemProperties(message_id="A1", body_encoding=pb.Encoding.GZIP)
    message = pb.Message(topic=pb.Resource(name=T), body=gzip.compress(bytes(5 * 2**20)), system_properties=system)
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:

        async def code(who: str) -> str:
            response = await rig.call("SendMessage", pb.SendMessageRequest(messages=[message]), who=who)
            return pb.Code(status_in(response).code).name

        await code("root")  # it fetches the route
        codes = [await code("topic-owner") for _ in range(6)]
        assert (codes[3], codes[5]) == ("MESSAGE_BODY_TOO_LARGE", "TOO_MANY_REQUESTS")
        assert await code("root") == "MESSAGE_BODY_TOO_LARGE"
        await trio.sleep(0.25)  # the allowance is renewed
        assert await code("topic-owner") == "MESSAGE_BODY_TOO_LARGE"


async def test_a_body_that_is_slow_to_decompress_is_rejected_or_takes_steps(tmp_path: Path) -> None:
    short = zlib.compress(b"x")
    body = short[:2] + b"\0\0\0\xff\xff" * 200_000 + short[2:]  # empty blocks
    system = pb.SystemProperties(message_id="A1", body_encoding=pb.Encoding.GZIP)
    slow = pb.Message(topic=pb.Resource(name=T), body=body, system_properties=system)
    large = pb.Message(topic=pb.Resource(name=T), body=zlib.compress(bytes(2**22 - 1_000)), system_properties=system)
    longer = zlib.compressobj()
    later = (
        longer.compress(bytes(200_000)) + longer.flush(zlib.Z_FULL_FLUSH) + body[2 : -len(short) + 2] + longer.flush()
    )
    slow_at_the_end = pb.Message(topic=pb.Resource(name=T), body=later, system_properties=system)
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        with patch.object((await rig.front()).handlers.sends, "_monotonic", slow_clock().monotonic):
            for who, messages in ("root", [slow]), ("topic-owner", [large, slow_at_the_end]):
                response = await rig.call("SendMessage", pb.SendMessageRequest(messages=messages), who=who)
                assert status_in(response).code == pb.Code.TOO_MANY_REQUESTS
        await rig.admin(Code.SEND_MESSAGE_V2, {**send_ext(topic=T), "f": SYSFLAG_COMPRESSED}, body)
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with patch("broker.grpc.outgoing.inflate_body", side_effect=AssertionError), lines_per_pass() as lines:
            assert [each.body for each in await rig.receive(who="root")] == [b"x"]
        assert len(lines) > 30


async def test_a_compressed_half_message_is_checked_in_a_step_of_its_own(tmp_path: Path) -> None:
    half = send(
        T, "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", zlib.compress(bytes(2**20)), a="PG", f=4 | SYSFLAG_COMPRESSED
    )
    async with secured(tmp_path, transaction_check_interval_ms=10_000) as rig:
        for _ in range(5):
            await rig.ok("producer", half)
        with (
            patch.object(CheckBackSender, "send", return_value=True) as sent,
            at_most_per_pass(1, CheckBackSender, "send"),
        ):
            await wait_until(lambda: sent.call_count == 5, limit=30)


@pytest.mark.parametrize("is_oneway", [False, True])
async def test_only_the_first_valid_end_of_a_transaction_reads_its_large_body(tmp_path: Path, is_oneway: bool) -> None:
    body = bytes(2 * LARGE_RECORD_BYTES)
    async with secured(tmp_path) as rig:
        half = await rig.ok("producer", send(T, "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", body, a="PG", f=4))
        broker, failures = rig.broker(), []
        caller = Mock(principal=Principal("producer", "127.0.0.1"))
        with patch.object(RaftGroup, "is_intact", autospec=True, side_effect=RaftGroup.is_intact) as verified:
            for group in "other", "other", "PG", "PG", "PG":
                if is_oneway:
                    broker.transactions.end_unanswered(caller, [(0, group, position_of(half), Decision.COMMIT)])
                else:
                    broker.transactions.end_transaction(
                        caller, group, 0, position_of(half), Decision.COMMIT, failures.append
                    )
            assert verified.call_count == 1
        broker.raft.schedule_iteration()
        await wait_until(lambda: broker.state.queues.max_offset(T, 0) == 2)
        assert [each is None for each in failures] == ([] if is_oneway else [False, False, True, True, True])
        assert decode_record(await broker.state.reader.read_queued(broker.state.queues, T, 0, 1)).body == body


async def test_a_repeated_send_does_not_read_the_large_body_of_the_first(tmp_path: Path) -> None:
    request = send(T, "UNIQ_KEY\x01A1\x02", bytes(2 * LARGE_RECORD_BYTES))
    async with secured(tmp_path) as rig:
        first = await rig.ok("producer", request)
        with patch.object(RaftGroup, "is_intact", side_effect=AssertionError):
            assert (await rig.ok("producer", request, via="new")).ext["msgId"] == first.ext["msgId"]


async def test_unsigned_calls_are_served_one_at_a_time_in_the_turns_of_their_host(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client = await rig.client()
        with (
            patch.object(TimeSlices, "wait", autospec=True, side_effect=TimeSlices.wait) as wait,
            at_most_per_pass(1, Gate, "authenticate"),
        ):
            request = send_request(body=bytes(NEW_BYTES))
            sends = [client.start("SendMessage", request, headers={"authorization": ""}) for _ in range(20)]
            codes = {status_in(await each.responses()).code for each in sends}
        (connection,) = (await rig.front()).connections
        assert codes == {pb.Code.UNAUTHORIZED}
        assert {call.args[1] for call in wait.call_args_list} == {f" {connection.peer[0]}"}


async def test_a_new_connection_does_not_wait_behind_the_unsigned_requests_of_its_host(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        with patch("quorate.remoting.server.HARD_LIMIT_S", -1), patch.object(TimeSlices, "wait") as wait:
            await rig.ok("other", heartbeat("c", {}), via="new")
        assert wait.call_args_list[0].args == ("",)


async def test_the_calls_of_one_read_wait_for_the_turns_of_their_user(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client, front = await rig.client(), await rig.front()
        with (
            patch.object(front, "_clock", slow_clock()),
            patch.object(TimeSlices, "wait", autospec=True, side_effect=TimeSlices.wait) as wait,
            at_most_per_pass(10, Gate, "authorize_send"),
        ):
            sends = [client.start("SendMessage", send_request(), headers=headers_of("root")) for _ in range(50)]
            offsets = [(await each.responses())[0].entries[0].offset for each in sends]
        assert len(offsets) == 50 and {call.args[1] for call in wait.call_args_list} == {"root"}


async def test_a_rejected_list_is_no_change_in_the_audit_log(tmp_path: Path) -> None:
    body = {"topicConfigList": [{"topicName": "outcome unknown"}]}
    async with secured(tmp_path) as rig:
        await rig.rejected("other", Request(Code.UPDATE_AND_CREATE_TOPIC_LIST, {"topics": T}, body))
        await rig.ok(
            "topic-owner",
            Request(
                Code.UPDATE_AND_CREATE_TOPIC_LIST, {"topics": "forged"}, {"topicConfigList": [{"topicName": WIDE}]}
            ),
        )
        events = [
            (each.outcome, each.detail) for each in rig.broker().access_control.audit.recent if each.user != "root"
        ]
        assert [outcome for outcome, _detail in events] == ["rejected", "changed"]
        assert events[1][1] == f"UPDATE_AND_CREATE_TOPIC_LIST topics={WIDE}"
