"""One user's many groups, members and subscriptions make no pass of the event loop long, and push out nobody's rows."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from broker.consume import groups
from broker.consume.clients import ConsumerGroup
from broker.consume.lag import add_consumed_topics
from broker.consume.subscriptions import Subscription
from broker.context import BrokerContext
from broker.monitoring import group_reports
from broker.monitoring.metrics import metrics_page_in_steps
from broker.pop import migration
from broker.pop.migration import SCAN_INTERVAL_S
from broker.produce import retries
from broker.state.topics import retry_topic
from broker.steps import PART_CALLS
from broker.token_buckets import Rate
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.remoting.bodies import QueueData, TopicRouteData
from quorate.remoting.codes import RequestCode as Code
from quorate.remoting.command import Command
from quorate.remoting.paging import Page
from tests.support.broker.passes import at_most_per_pass, lines_per_pass, set_step_clock, slow_clock
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of
from tests.support.broker.secured import G, H, Request, T, U, heartbeat, pop, pull, secured, send
from tests.support.env import wait_until
from tests.support.grpc.rig import grpc_rig

MANY = 20_000
NAMES = [f"t{number}" for number in range(MANY)]


def join(broker: BrokerContext, group: str, topics: list[str], client_id: str = "c") -> RigConnection:
    conn, settings = RigConnection(), ("CONSUME_PASSIVELY", "CLUSTERING", "CONSUME_FROM_LAST_OFFSET")
    subscriptions = [Subscription(topic=topic, expression="*", expression_type="TAG", version=1) for topic in topics]
    now = broker.env.clock.monotonic()
    with patch.object(broker.clients, "_notify"):
        broker.clients.heartbeat_consumer(conn, client_id, "GO", 413, group, settings, subscriptions, now, 0)
    return conn


def exhaust(steps: Iterator[None]) -> int:
    return sum(1 for _ in steps)


async def test_the_search_for_unread_retries_pauses(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        join(rig.broker(), G, [retry_topic(G), *NAMES])
        with at_most_per_pass(MANY // 2, migration, "retry_topics_of"):
            await trio.sleep(2 * SCAN_INTERVAL_S)


@pytest.mark.parametrize("keeps_leading", [True, False])
async def test_confirmed_grpc_calls_take_a_new_turn_in_order(tmp_path: Path, keeps_leading: bool) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        broker, front = rig.broker(), await rig.front()
        confirmations, served, returned = [], [], []
        with (
            patch.object(broker.raft, "read_index", confirmations.append),
            patch.object(front, "to_leader", returned.append),
            patch("broker.grpc.ack.validate_invisible_time", served.append),
        ):
            for seconds in range(1, 5):
                request = pb.ChangeInvisibleDurationRequest(
                    group={"name": G}, topic={"name": T}, invisible_duration={"seconds": seconds}
                )
                rig.nursery.start_soon(rig.call, "ChangeInvisibleDuration", request, "", "consumer")
                await wait_until(lambda count=seconds: len(confirmations) == count)
            with patch.object(broker.loop.turns._slices.__class__, "begin"):
                broker.loop.turns._slices.spent = 1.0
                for confirm in confirmations:
                    confirm(None)
            assert not served
            with patch.object(type(broker.raft), "is_ready_leader", keeps_leading):
                await wait_until(lambda: len(served) + len(returned) == 4)
        assert served == [1_000, 2_000, 3_000, 4_000] * keeps_leading


@pytest.mark.parametrize("code", [Code.GET_CONSUME_STATS, Code.GROUP_DETAILS, None])
async def test_reports_examine_subscriptions_in_steps(tmp_path: Path, code: int | None) -> None:
    async with secured(tmp_path) as rig:
        broker = rig.broker()
        await rig.ok("root", pop(U))
        broker.consumers.ensure(G)
        await rig.settle()
        join(broker, G, [T, *NAMES])
        with at_most_per_pass(MANY * 3 // 4, type(broker.state.topics), "get"):
            if code is None:
                await metrics_page_in_steps(broker)
            else:
                await rig.ok("root", Request(code, {"consumerGroup": G, "withLag": "true"}))
        exhaust(add_consumed_topics(broker.state, broker.clients, G, found := set()))
        assert found == {T, U, retry_topic(G)}


async def test_group_details_scan_the_members_once_and_pause_at_topics_without_queues(rig: ProcessorRig) -> None:
    for name in NAMES[:50]:
        rig.create_topic(name, queues=0)
    join(rig.broker, "CG", NAMES[:50])
    reporter = group_reports.GroupReporter(rig.broker, Page(None))
    with patch.object(group_reports, "min", side_effect=min, create=True) as minimum:
        assert exhaust(reporter.add_details("CG", (), 0, bool)) >= 50
    assert minimum.call_count == 1


async def test_a_scrape_pauses_within_the_producer_groups_and_within_a_topic(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        broker, conn = rig.broker(), RigConnection()
        wide = {"topic": T, "readQueueNums": 1_000, "writeQueueNums": 1_000, "perm": 6}
        await rig.ok("root", Request(Code.UPDATE_AND_CREATE_TOPIC, wide))
        join(broker, G, [T])
        for name in NAMES:
            broker.clients.heartbeat_producer(conn, "c", "GO", 413, name, trio.current_time(), 0)
        with lines_per_pass() as lines:
            await metrics_page_in_steps(broker)
        assert max(lines) < MANY


async def test_the_consumers_of_a_topic_are_found_in_steps(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        offsets = rig.broker().state.offsets
        join(rig.broker(), "t7", [T])
        with (
            patch.dict(offsets._readers, {T: NAMES[:8_000]}),
            patch.object(type(offsets), "is_subscribed", lambda *_row: True),
            at_most_per_pass(4_000, type(offsets), "is_subscribed"),
        ):
            response = await rig.ok("root", Request(Code.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": T}))
        assert bytes(response.body).decode().split('"')[3::2] == sorted(NAMES[:8_000])


@pytest.mark.parametrize("method", ["allowance", "evict"])
async def test_groups_without_allowance_are_examined_in_steps(tmp_path: Path, method: str) -> None:
    async with secured(tmp_path) as rig:
        rates = rig.broker().rates
        with patch.object(rates, "of", lambda _group: 1), at_most_per_pass(MANY // 4, Rate, method):
            for name in NAMES[: MANY // 2]:
                rates.charge(name, 100)
                rates.wait(name, 0, pytest.fail)
            await trio.sleep(0.06)
            rates._groups = {}


@pytest.mark.parametrize("first_request", [heartbeat("c", {"new": [T]}), pull(group="new"), pop(group="new")])
async def test_one_users_pending_creations_leave_room_for_anothers(tmp_path: Path, first_request: Request) -> None:
    async with secured(tmp_path) as rig:
        broker = rig.broker()
        with patch.object(broker.state.proposer, "propose_op"):
            for name in NAMES[: 2 * groups.CREATING_MAX]:
                broker.consumers.find_or_create(name)
        await rig.ask("root", first_request)
        await rig.settle()
        assert broker.state.groups.get("new") is not None


async def test_rights_are_checked_again_without_listing_all_members_at_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        broker = rig.broker()
        for number in range(4 * PART_CALLS):
            join(broker, NAMES[number], [])
        with lines_per_pass() as lines, patch.object(broker.clients, "connections", list):
            with patch.object(ConsumerGroup, "members", property(lambda _group: pytest.fail("listed"))):
                broker.consumers.drop_unauthorized()
            await trio.sleep(0.1)
        assert sum(lines) > 4 * PART_CALLS


async def test_costly_check_backs_are_sent_in_steps(tmp_path: Path) -> None:
    async with secured(tmp_path, transaction_check_interval_ms=500, transaction_timeout_ms=100) as rig:
        for _ in range(8):
            await rig.half()
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with at_most_per_pass(2, rig.broker().check_backs, "send"):
            await trio.sleep(2)


async def test_a_follower_keeps_up_with_relayed_check_backs(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        sender, backlogs = rig.broker(rig.follower).check_backs, []
        for start in range(0, 20 * 64, 64):
            sender._relayed.extend((transaction, 1) for transaction in range(start, start + 64))
            sender._arrived.set()
            await trio.lowlevel.checkpoint()
            backlogs.append(len(sender._relayed) + len(sender._queued))
        assert max(backlogs) <= 4 * 64


async def test_one_users_send_backs_do_not_push_out_anothers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "REMEMBERED_MAX", 4)

    def send_back(group: str, sent: Command) -> Request:
        return Request(Code.CONSUMER_SEND_MSG_BACK, {"group": group, "offset": position_of(sent), "delayLevel": -1})

    async with secured(tmp_path) as rig:
        await rig.ok("other", repeated := send_back(H, await rig.ok("root", send(U))))
        for _ in range(8):
            await rig.ok("consumer", send_back(G, await rig.ok("root", send())))
        await rig.ok("other", repeated)
        assert rig.broker().state.queues.max_offset(f"%DLQ%{H}", 0) == 1


async def test_members_are_asked_for_their_status_a_few_at_a_time(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        members = [join(rig.broker(), G, [T], name) for name in NAMES[:1_000]]
        for conn in members:
            conn.answers_to_broker[Code.GET_CONSUMER_STATUS_FROM_CLIENT] = Command(code=1, opaque=0)
        with at_most_per_pass(PART_CALLS, RigConnection, "request"):
            await rig.ok("root", Request(Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, {"topic": T, "group": G}))
        assert all(len(conn.pushed) == 1 for conn in members)


async def test_consumers_with_lost_pulls_are_selected_and_notified_in_steps(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        broker = rig.broker()
        await rig.ok(
            "root",
            Request(Code.UPDATE_AND_CREATE_TOPIC, {"topic": T, "readQueueNums": 64, "writeQueueNums": 64, "perm": 6}),
        )
        members = [join(broker, name, [T]) for name in NAMES[:1_000]]

        async def route(_topic: str) -> TopicRouteData:
            return TopicRouteData(queue_datas=[QueueData(broker_name=broker.config.broker_name)])

        with (
            patch.object(broker.lost_pulls, "_route_of", route),
            patch.object(broker.lost_pulls, "_can_resume", lambda *_row: True),
            at_most_per_pass(PART_CALLS, broker.lost_pulls, "_can_resume"),
            at_most_per_pass(PART_CALLS, broker.consumers, "notify"),
        ):
            set_step_clock(broker, slow_clock().monotonic)
            broker.lost_pulls._has_new_leader.set()
            await wait_until(lambda: all(conn.pushed for conn in members))
