"""However a user's groups subscribe, few of their offsets are uncommitted at once, and no subscription is lost."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import trio

from broker.consume.subscribers import QUEUES_PER_WEIGHT
from broker.consume.subscription_queue import TURN_ROWS, UNCOMMITTED_MAX
from broker.retention.expired import SCAN_INTERVAL_S
from broker.service import BUSY, NOT_LEADER, ignore_result
from broker.steps import PART_CALLS, PART_ROWS
from broker.turns import WAIT_MAX_S
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.time_slices import SOFT_LIMIT_S
from tests.support.broker.passes import at_most_per_pass
from tests.support.broker.secured import (
    G,
    H,
    Request,
    Secured,
    T,
    U,
    commit,
    create_group,
    create_topic,
    heartbeat,
    pop,
    position_of,
    pull,
    secured,
    send,
    user,
)
from tests.support.env import needs_extension, wait_until

GROUPS = [f"{G}-{number}" for number in range(12)]
WORK_QUEUE = "+work.queue=true"


def put_topic(name: str, queues: int, attributes: str = WORK_QUEUE) -> Request:
    sizes = {"readQueueNums": queues, "writeQueueNums": queues, "attributes": attributes}
    return Request(create_topic(T).code, {**create_topic(name).ext, **sizes})


@asynccontextmanager
async def with_tenant(folder: Path, queues: int, attributes: str = WORK_QUEUE) -> AsyncIterator[Secured]:
    async with secured(folder) as rig:
        rig.set_users(user("tenant", f"All Topic:{T}*", f"All Group:{G}*"))
        for request in put_topic(T, queues, attributes), *map(create_group, GROUPS):
            await rig.ok("root", request)
        yield rig


@asynccontextmanager
async def with_stalled_turn(rig: Secured) -> AsyncIterator[None]:
    """Use up the tenant's turn, and keep the next one from beginning, as a log without room would."""
    queue, proposer, resumes = rig.broker().subscribers._queue, rig.broker().state.proposer, []
    with (
        patch.object(queue, "_retry_later", resumes.append),
        patch.object(proposer, "log_offsets", lambda done: done(BUSY)),
    ):
        queue.charge("tenant", UNCOMMITTED_MAX)
        await wait_until(lambda: resumes)
    yield
    queue._retry_later(*resumes)
    await rig.ok("root", create_group("any-append"))


@pytest.mark.parametrize(
    ("how", "queues"),
    [*((how, TURN_ROWS) for how in ("heartbeat", "commit", "first commit", "pop", "send-back")), ("commit", 1_025)],
)
async def test_a_burst_of_subscriptions_has_few_offsets_uncommitted(tmp_path: Path, how: str, queues: int) -> None:
    async with with_tenant(tmp_path, queues) as rig:
        sent, counts = await rig.ok("root", send(e=0)), []
        offsets = rig.broker().state.offsets
        offsets.on_buffered.append(lambda: counts.append(offsets.uncommitted_count))
        for group in GROUPS:
            failed = {"group": group, "offset": position_of(sent), "delayLevel": 1, "originTopic": T}
            requests = {
                "heartbeat": heartbeat(group, {group: [T]}),
                "commit": commit(T, group),
                "first commit": Request(commit().code, {**commit(T, group).ext, "isFirst": "true"}),
                "pop": pop(T, group),
                "send-back": Request(RequestCode.CONSUMER_SEND_MSG_BACK, failed),
            }
            rig.in_background("tenant", requests[how])
        await wait_until(lambda: all(len(offsets.of_topic(group, T)) == queues for group in GROUPS))
        assert max(counts) < UNCOMMITTED_MAX + PART_ROWS


@pytest.mark.parametrize("weight", [1, PART_CALLS])
async def test_heartbeats_wait_if_no_more_subscriptions_can_be_postponed(tmp_path: Path, monkeypatch, weight) -> None:
    for name in ("HEARTBEAT_SUBSCRIPTIONS", "TURN_ROWS", "UNCOMMITTED_MAX"):
        monkeypatch.setattr(f"broker.consume.subscription_queue.{name}", 1)
    topics = [f"{T}-{number}" for number in range(8)]
    async with with_tenant(tmp_path, 1) as rig:
        for topic in topics:
            await rig.ok("root", put_topic(topic, 1))
        offsets = rig.broker().state.offsets
        monkeypatch.setattr(type(offsets), "weight_of", lambda *_: weight)
        burst = [rig.in_background("tenant", heartbeat(group, {group: topics})) for group in GROUPS]
        await wait_until(lambda: all(burst))
        await wait_until(lambda: all(offsets.has_offsets(group, topic) for group in GROUPS for topic in topics))


async def test_only_the_user_with_uncommitted_subscriptions_waits(tmp_path: Path) -> None:
    async with with_tenant(tmp_path, 1) as rig:
        await rig.ok("root", put_topic(U, 1))
        offsets = rig.broker().state.offsets
        async with with_stalled_turn(rig):
            assert (await rig.ask("tenant", commit())).code == ResponseCode.SYSTEM_BUSY
            await rig.ok("root", commit(U, H))
            assert offsets.has_offsets(H, U) and not offsets.has_offsets(G, T)
        await wait_until(lambda: offsets.has_offsets(G, T))


async def test_a_first_pop_that_waits_for_its_turn_skips_no_later_message(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.pop.select.is_new_queue", lambda *_: False)  # so a group starts at the last message
    async with with_tenant(tmp_path, 1, "") as rig:
        for body in (b"earlier", b"start"):
            await rig.ok("root", send(body=body, e=0))
        queue, from_end = rig.broker().subscribers._queue, pop(T, GROUPS[0], initMode=1, maxMsgNums=8)
        async with with_stalled_turn(rig):
            pops = [rig.in_background("tenant", from_end)]
            await wait_until(lambda: "tenant" in queue._calls)
            for body in (b"later", b"last"):
                await rig.ok("root", send(body=body, e=0))
            pops.append(rig.in_background("tenant", from_end))
            await wait_until(lambda: len(queue._calls["tenant"]) == 2)
        await wait_until(lambda: all(pops))
        received = b"".join(each[0].body for each in pops)
        assert b"later" in received and b"earlier" not in received


@pytest.mark.parametrize("how", ["wide", "pop"])
async def test_a_waiting_subscription_gives_no_offset_in_a_recreated_topic(tmp_path: Path, how: str) -> None:
    async with with_tenant(tmp_path, queues := PART_ROWS + 1 if how == "wide" else 1) as rig:
        subscribers, offsets = rig.broker().subscribers, rig.broker().state.offsets
        async with with_stalled_turn(rig):
            if how == "wide":
                subscribers.subscribe(G, T, "tenant")
            else:
                rig.in_background("tenant", pop(T, G))
            await wait_until(lambda: "tenant" in subscribers._queue._calls)
            await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": T}))
            await rig.ok("root", put_topic(T, queues))
        await wait_until(lambda: not subscribers._queue.is_waiting("tenant"))
        await rig.settle()
        assert not offsets.row_of(G, T)


async def test_a_pop_that_waits_for_room_in_the_log_ends_with_the_leadership(tmp_path: Path) -> None:
    async with with_tenant(tmp_path, 1) as rig:
        broker = rig.broker()

        def without_room(done=ignore_result) -> None:
            done(BUSY if broker.raft.is_ready_leader else NOT_LEADER)

        with patch.object(broker.state.proposer, "log_offsets", without_room):
            broker.subscribers._queue.charge("tenant", UNCOMMITTED_MAX)
            popped = rig.in_background("tenant", pop(T, GROUPS[0]))
            await wait_until(lambda: "tenant" in broker.subscribers._queue._calls)
            broker.raft.transfer_leadership(rig.follower)
            await wait_until(lambda: popped)
        assert not broker.subscribers._queue.is_waiting("tenant")


@pytest.mark.parametrize("requests", ["heartbeat", "commit", "pop", "heartbeat pop", "pop heartbeat", "pop pop"])
async def test_a_waiting_group_gets_the_tasks_that_another_finishes_meanwhile(tmp_path: Path, requests: str) -> None:
    jobs = f"{T}-jobs"
    asked = {"heartbeat": heartbeat("client", {G: [jobs]}), "commit": commit(jobs), "pop": pop(jobs)}
    async with with_tenant(tmp_path, 1) as rig:
        state, queue = rig.broker().state, rig.broker().subscribers._queue

        async def finish(body: bytes, start: int, end: int) -> None:
            for each in send(jobs, body=body, e=0), pull(jobs, H, queueOffset=start), commit(jobs, H, end):
                await rig.ok("root", each)

        await rig.ok("root", put_topic(jobs, 1))
        await wait_until(lambda: state.holds.are_subscribers_known(jobs))
        await finish(b"earlier", 0, 1)
        await rig.ok("root", send(jobs, body=b"unfinished", e=0))
        async with with_stalled_turn(rig):
            for count, name in enumerate(requests.split(), 1):
                rig.in_background("tenant", asked[name])
                await wait_until(lambda count=count: len(queue._calls.get("tenant", ())) == count)
            await finish(b"later", 1, 3)
            await trio.sleep(3.5 * SCAN_INTERVAL_S)  # retention must not hide the finished task
        await wait_until(lambda: state.offsets.has_offsets(G, jobs))
        received = (await rig.ok("tenant", pop(jobs, maxMsgNums=8))).body  # those that have waited so long end empty
        assert [each in received for each in (b"earlier", b"unfinished", b"later")] == [False, True, True]
        assert not state.holds.waiting


@pytest.mark.parametrize(("poll_ms", "is_delivered"), [(0, False), (500, False), (15_000, True)])
async def test_a_first_pop_that_has_waited_delivers_only_while_its_client_waits(
    tmp_path: Path, poll_ms: int, is_delivered: bool
) -> None:
    async with with_tenant(tmp_path, 1) as rig:
        async with with_stalled_turn(rig):
            responses = rig.in_background("tenant", pop(pollTime=poll_ms))
            await trio.sleep(WAIT_MAX_S + 1)
        await wait_until(lambda: responses)
        assert bool(responses[0].body) == is_delivered


async def test_repeated_first_pops_keep_no_starts_of_their_own(tmp_path: Path) -> None:
    async with with_tenant(tmp_path, PART_ROWS, "") as rig:
        queue = rig.broker().subscribers._queue
        async with with_stalled_turn(rig):
            pops = [rig.in_background("tenant", pop(queueId=at)) for at in range(8)]
            await wait_until(lambda: len(queue._calls.get("tenant", ())) == len(pops))
            assert queue._weights.total == len(pops) + PART_ROWS // QUEUES_PER_WEIGHT
        await wait_until(lambda: all(pops))
        assert len(rig.broker().state.offsets.of_topic(G, T)) == PART_ROWS


@pytest.mark.parametrize("kind", ["pop", "pull"])
async def test_first_reads_that_have_waited_for_one_commit_take_turns(tmp_path: Path, kind: str) -> None:
    request = pop(exp="a", expType="TAG") if kind == "pop" else pull(subscription="a", expressionType="TAG")
    async with with_tenant(tmp_path, 1) as rig:
        broker, resumes = rig.broker(), []
        service, waits_for = (broker.pops, "log_offsets") if kind == "pop" else (broker.pulls, "after_in_flight")
        with (
            patch.object(broker.state.proposer, waits_for, lambda done=None: done and resumes.append(done)),
            patch.object(broker.subscribers, "is_noting", return_value=True),
        ):
            reads = [rig.in_background("tenant", request) for _ in range(32)]
            await wait_until(lambda: len(resumes) >= len(reads))
        with (
            patch.object(service, "_attempt", wraps=service._attempt) as attempt,
            at_most_per_pass(8, service, "_attempt"),
        ):
            turns = broker.loop.turns
            turns._monotonic = turns._waiting._monotonic = lambda: attempt.call_count * SOFT_LIMIT_S / 2
            for resume in resumes:
                broker.state.proposer.log_offsets(resume)
            await wait_until(lambda: all(reads))


@pytest.mark.parametrize("how", ["subscription", "reset"])
async def test_a_users_large_entries_are_committed_one_at_a_time(tmp_path: Path, how: str) -> None:
    async with with_tenant(tmp_path, 2 * PART_ROWS, "") as rig:
        state, counts = rig.broker().state, []
        propose = state.proposer._log_ops

        def propose_counting(ops, done) -> None:
            propose(ops, done)
            counts.append(len(state.in_flight))

        with patch.object(state.proposer, "_log_ops", propose_counting):
            responses = []
            for group in GROUPS[:6]:
                reset = {"topic": T, "group": group, "timestamp": -1}
                requests = {
                    "subscription": Request(RequestCode.SUBSCRIBE_GROUP, {"consumerGroup": group, "topic": T}),
                    "reset": Request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset),
                }
                responses.append(rig.in_background("tenant", requests[how]))
            await wait_until(lambda: all(responses))
        assert {each[0].code for each in responses} == {ResponseCode.SUCCESS} and max(counts) <= 3


async def test_a_waiting_group_gets_the_tasks_of_a_subscriber_that_is_deleted_meanwhile(tmp_path: Path) -> None:
    jobs, slow = f"{T}-jobs", GROUPS[0]
    async with with_tenant(tmp_path, 1) as rig:
        state = rig.broker().state
        await rig.ok("root", put_topic(jobs, 1))
        await wait_until(lambda: state.holds.are_subscribers_known(jobs))
        for request in commit(jobs, slow), send(jobs, e=0), pull(jobs, H), commit(jobs, H, 1):
            await rig.ok("root", request)
        async with with_stalled_turn(rig):
            await rig.ok("tenant", heartbeat("client", {G: [jobs]}))
            await rig.ok("root", Request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": slow}))
        await wait_until(lambda: state.offsets.has_offsets(G, jobs))
        assert state.offsets.query(G, jobs, 0) == 0


@pytest.mark.parametrize(("queues", "last"), [(PART_ROWS, "c"), (TURN_ROWS - 1, "d")])
async def test_a_burst_of_filter_changes_logs_few_at_once(tmp_path: Path, queues: int, last: str) -> None:
    async with with_tenant(tmp_path, queues) as rig:
        subscribers, state = rig.broker().subscribers, rig.broker().state
        await rig.ok("tenant", commit())
        await wait_until(lambda: not subscribers._queue._is_due("tenant"))
        for tag in "abcdefgh":
            subscribers.note_filter(G, T, [["TAG", tag]], "tenant")
        assert subscribers.filter_of(G, T) == [["TAG", last]]  # the first filter is no change
        await wait_until(lambda: not subscribers._queue.is_full("tenant"))
        await rig.ok("tenant", pull(subscription="*"))
        assert state.tables.task_readers.filter_of(G, T) == []


async def test_a_waiting_group_gets_the_tasks_that_the_first_subscriber_finishes_at_once(tmp_path: Path) -> None:
    jobs = f"{T}-jobs"
    async with with_tenant(tmp_path, 1) as rig:
        state = rig.broker().state
        for request in put_topic(jobs, 1), send(jobs, e=0):
            await rig.ok("root", request)
        await wait_until(lambda: state.holds.are_subscribers_known(jobs))
        async with with_stalled_turn(rig):
            await rig.ok("tenant", heartbeat("client", {G: [jobs]}))
            for request in pull(jobs, H), commit(jobs, H, 1):
                await rig.ok("root", request)
        await wait_until(lambda: state.offsets.has_offsets(G, jobs))
        assert state.offsets.query(G, jobs, 0) == 0


async def test_a_first_commit_does_not_replace_an_uncommitted_start_with_a_later_one(tmp_path: Path) -> None:
    jobs = f"{T}-jobs"
    async with with_tenant(tmp_path, 1) as rig:
        broker, state = rig.broker(), rig.broker().state
        for request in put_topic(jobs, 1), commit(jobs, H), send(jobs, e=0), pull(jobs, H):
            await rig.ok("root", request)
        await wait_until(lambda: state.holds.are_subscribers_known(jobs))
        async with with_stalled_turn(rig):
            await rig.ok("tenant", heartbeat("client", {G: [jobs]}))
            await rig.ok("root", commit(jobs, H, 1))
            broker.subscribers._subscribe_postponed(G, jobs, "root")
            assert broker.offsets.update(Mock(peer_text="-", principal=None), G, jobs, 0, 0) is True
        await rig.settle()
        assert state.offsets.query(G, jobs, 0) == 0


async def test_a_send_back_subscribes_only_within_the_limits(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 2 * 16)
    async with with_tenant(tmp_path, 1) as rig:
        position = position_of(await rig.ok("root", send(e=0)))
        for group in GROUPS:
            ext = {"group": group, "offset": position, "delayLevel": 1}
            await rig.ask("tenant", Request(RequestCode.CONSUMER_SEND_MSG_BACK, ext))
        assert len(rig.broker().state.offsets.readers_of(T)) == 2


@pytest.mark.parametrize(("queues", "is_subscribed"), [(1, True), (2, False)])
async def test_a_postponed_subscription_does_not_pass_to_a_wider_successor(tmp_path, queues, is_subscribed) -> None:
    async with with_tenant(tmp_path, 1) as rig:
        subscribers = rig.broker().subscribers
        with patch.object(subscribers, "_queue") as queue:
            assert subscribers.postpone(GROUPS[0], T, "tenant")
        for request in Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": T}), put_topic(T, queues):
            await rig.ok("root", request)
        queue.add.call_args.args[2]()
        await rig.settle()
        assert rig.broker().state.offsets.has_offsets(GROUPS[0], T) == is_subscribed


async def test_only_an_administrator_changes_a_topic_with_far_too_many_offsets(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 2 * 16)
    purge, delete = (
        Request(code, {"topic": T}) for code in (RequestCode.PURGE_TOPIC, RequestCode.DELETE_TOPIC_IN_BROKER)
    )
    async with with_tenant(tmp_path, 1, "") as rig:
        for group in GROUPS[:4]:
            await rig.ok("root", commit(T, group))
        await rig.settle()
        for request in put_topic(T, 1), purge, delete:
            assert "first delete groups" in await rig.rejected("tenant", request)
        await rig.ok("tenant", put_topic(T, 1, ""))
        await rig.ok("root", purge)
        await rig.ok(
            "tenant", Request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": GROUPS[0], "cleanOffset": "true"})
        )
        await rig.ok("tenant", delete)


async def test_a_clone_omits_closed_queues_that_were_never_used(tmp_path: Path) -> None:
    clone = Request(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": GROUPS[0], "destGroup": GROUPS[1], "topic": T})
    async with with_tenant(tmp_path, 4, "") as rig:
        commits = [Request(commit().code, {**commit(T, GROUPS[0]).ext, "queueId": at}) for at in range(4)]
        for request in *commits, send(e=2), put_topic(T, 1, ""), clone:
            await rig.ok("root", request)
        assert set(rig.broker().state.offsets.of_topic(GROUPS[1], T)) == {0, 2}


async def test_a_heartbeat_is_checked_again_when_it_subscribes(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 2 * 16)
    monkeypatch.setattr("broker.consume.groups.GroupService._check_rights", lambda *_: iter(()))  # as for a new topic
    async with with_tenant(tmp_path, 1) as rig:
        assert "TOPIC_OFFSETS" in (await rig.ask("tenant", heartbeat("c", {group: [T] for group in GROUPS}))).remark
        await rig.settle()
        assert len(rig.broker().state.offsets.readers_of(T)) == 2


@pytest.mark.parametrize(("limit", "queues"), [(100, 1), (2_000, 500)])
async def test_a_retry_topic_is_created_with_one_queue_if_there_is_no_room(
    tmp_path, monkeypatch, limit, queues
) -> None:
    wide = Request(
        RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body={"groupName": GROUPS[0], "retryQueueNums": 500}
    )
    monkeypatch.setattr("broker.access.topic_sizes.RAFT_GROUP_QUEUES", limit)
    async with with_tenant(tmp_path, 1) as rig:
        await rig.ok("root", wide)
        await rig.ok("tenant", heartbeat("c", {GROUPS[0]: []}))
        await rig.settle()
        assert rig.broker().state.topics.get(f"%RETRY%{GROUPS[0]}").write_queue_nums == queues


@needs_extension
@pytest.mark.parametrize(("offset", "path"), [(-1, "uncacheable"), (0, "first")])
async def test_a_pull_that_commits_is_cached_only_once_its_group_has_an_offset(tmp_path, offset, path) -> None:
    async with with_tenant(tmp_path, 1, "") as rig:
        await rig.ok("tenant", pull(T, GROUPS[0], sysFlag=5, commitOffset=offset))
        assert rig.broker().paths.pulls[path] == 1
