"""The work that abandoned messages and large groups cause is bounded in each pass of the event loop."""

import sys
from base64 import b64encode
from itertools import chain, islice
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch
from weakref import WeakSet

import pytest
import trio

from broker.consume.clients import ConsumerGroup
from broker.consume.groups import GroupService
from broker.consume.lag import Progress, QueueLag, queue_lags
from broker.consume.long_poll import SUSPEND_MAX_MS
from broker.consume.pop_waits import PopWaits, Waiting
from broker.consume.subscriptions import AnyFilter
from broker.pop import ack
from broker.produce.reappend import STEP_PROPERTIES, properties_in
from broker.remoting.incremental import BEGUN_MAX
from broker.state.pop_batches import Batch, BatchKey, PopTable
from broker.state.reader import LARGE_RECORD_BYTES, STEP_BYTES
from broker.stats import SEND_BACK_NUMS
from broker.steps import PART_CALLS, PART_ROWS, SLICE_S, Pacer, by_weight
from broker.storage.key_index import Rows, Wanted
from broker.timers import service as timers
from broker.transactions.backlog import Backlog
from broker.transactions.resolve import Decision
from broker.turns import FairQueue
from quorate.access.control import Principal
from quorate.remoting.codes import RequestCode as Code
from quorate.remoting.message_codec import encode_batch_item
from quorate.remoting.pop_info import RETRY_V2, pop_retry_topic
from quorate.runtime.boundaries import observe_contained
from tests.support.broker.passes import at_most_per_pass, lines_per_pass, set_step_clock, slow_clock
from tests.support.broker.secured import HOUR_MS, G, H, Request, T, U, create_topic, heartbeat, pop, secured, send
from tests.support.broker.trims import log
from tests.support.env import wait_until


async def test_abandoned_messages_are_redelivered_in_steps_and_users_take_turns(tmp_path: Path) -> None:
    count, redelivered = 4 * PART_CALLS, []
    async with secured(tmp_path) as rig:
        broker = rig.broker()
        await rig.ok("root", send(body=encode_batch_item(0, b"x", b"") * count, m="true", e=0))
        await rig.ok("other", send(U, e=0))
        for _ in range(count // 32):
            await rig.ok("consumer", pop(maxMsgNums=32))
        await rig.ok("other", pop(U, H))
        copy_of = broker.reviver._redelivery_of
        with (
            patch.object(broker.reviver, "_redelivery_of", lambda *row: redelivered.append(row[0]) or copy_of(*row)),
            at_most_per_pass(PART_CALLS + 32, broker.reviver, "_redelivery_of"),
        ):
            await broker.reviver.revive_due(trio.current_time() + 86_400)
        assert [key.group for key in redelivered].index(H) <= 32
        await wait_until(lambda: broker.state.queues.max_offset(pop_retry_topic(G, T, RETRY_V2), 0) == count)


async def test_a_redelivery_does_not_wait_until_another_users_deadlines_are_examined(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        reviver, deadlines, had_more = rig.broker().reviver, rig.broker().state.tables.pop.deadlines, {}
        await rig.ok("root", send(e=0))
        await rig.ok("consumer", pop())
        await add_pops(rig, range(2, 3 * PART_ROWS))
        await rig.ok("other", send(U, e=0))
        await rig.ok("other", pop(U, H, invisibleTime=2 * HOUR_MS))
        now, copy_of = trio.current_time() + 86_400, reviver._redelivery_of

        def noted(key, *rest):
            had_more[key.group] = deadlines.has_due(now)
            return copy_of(key, *rest)

        with patch.object(reviver, "_redelivery_of", noted):
            await reviver.revive_due(now)
        assert had_more[H]


async def test_every_member_knows_the_user_of_a_groups_first_deadline_also_after_a_restart(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("other", send(U, e=0))
        await rig.ok("other", pop(U, H))
        await rig.settle()
        tables = rig.broker(rig.follower).state.tables
        assert list(tables.pop.deadlines._heaps) == ["other"]
        tables.pop_users.restore(None)
        tables.restore(rig.broker().state.tables.snapshot())
        assert list(tables.pop.deadlines._heaps) == ["other"]


async def test_a_dead_letter_of_a_pop_is_read_without_walking_its_batch(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("root", send(e=0))
        await rig.ok("consumer", pop())
        broker, results = rig.broker(), []
        ((key, _batch),) = broker.state.tables.pop.of_topic(G, T)
        caller = Mock(principal=Principal("consumer", ""), peer_text="-")
        with patch.object(broker.state.reader, "_begins_record", None):
            broker.dead_letters.move(caller, ack.Receipt(key, key.start, False), results.append)
            await wait_until(lambda: results)
        assert results == [None] and broker.state.queues.max_offset(f"%DLQ%{G}", 0) == 1


async def test_the_topics_of_open_transactions_are_read_together(tmp_path: Path) -> None:
    async with secured(tmp_path, transaction_timeout_ms=HOUR_MS) as rig:
        topics, broker = [T, U] * PART_CALLS, rig.broker()
        for number, topic in enumerate(topics):
            body = bytes(2 * LARGE_RECORD_BYTES) if number == 7 else b"\x02REAL_TOPIC\x01forged\x02"
            await rig.ok("root", send(topic, "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", body, f=4))
        (scheduler := broker.check_back_scheduler)._scan(trio.current_time())
        with patch.object(scheduler._resolver, "topic_of", wraps=scheduler._resolver.topic_of) as one_by_one:
            await scheduler._add_to_backlog(trio.current_time() + 86_400)
        found = {each: topic for topic, own in scheduler._backlog._by_topic.items() for each in own.added}
        assert found == dict(enumerate(topics)) and one_by_one.call_count == 1


async def test_retries_move_while_another_users_subscriptions_are_examined(tmp_path: Path) -> None:
    def examine(groups):
        yield from [None] * (64 * PART_CALLS if groups else 0)
        events.extend(["examined"] * len(groups))

    async def move(_queue):
        events.append("moved")

    async with secured(tmp_path) as rig:
        mover, events = rig.broker().retry_migration, []
        with patch.object(mover, "_unread_by_pull_consumers", examine), patch.object(mover, "_move", move):
            await rig.ok("consumer", heartbeat("client", {G: [T, f"%RETRY%{G}"]}))
            await rig.ok("root", create_topic(f"%RETRY%{H}"))
            await rig.ask("other", pop(U, H))
            await rig.ok("root", send(f"%RETRY%{H}", e=0))
            events.clear()
            await wait_until(lambda: "examined" in events)
        assert events[0] == "moved"


async def test_retries_move_again_after_an_exception_in_a_scan(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        mover = rig.broker().retry_migration
        await rig.ok("root", create_topic(f"%RETRY%{H}"))
        await rig.ask("other", pop(U, H))
        with observe_contained() as seen, patch.object(mover, "_backlogs", side_effect=RuntimeError):
            await wait_until(lambda: seen)
        await rig.ok("root", send(f"%RETRY%{H}", f"RETRY_TOPIC\x01{U}\x02", e=0))
        await wait_until(lambda: rig.broker().pop_batcher.next_offset(H, f"%RETRY%{H}", 0))


async def test_the_retries_of_a_group_stay_in_one_users_scan_when_its_members_change(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("root", send(e=0))
        await rig.ok("consumer", pop())
        await rig.ok("root", heartbeat("client", {G: [T, f"%RETRY%{G}"]}))
        by_user = await rig.broker().retry_migration._groups_by_user()
        assert [user for user, groups in by_user.items() if groups.connected] == ["consumer"]


async def test_check_backs_wait_for_one_scan_interval_while_half_messages_are_read_from_disk(tmp_path: Path) -> None:
    async def slowly(_transaction):
        await trio.sleep(0.3)
        return T

    async with secured(tmp_path, transaction_timeout_ms=HOUR_MS) as rig:
        scheduler = rig.broker().check_back_scheduler
        for _ in range(8):
            await rig.half()
        scheduler._scan(trio.current_time())
        with patch.multiple(scheduler._resolver, topic_of=slowly, read_cached=lambda rest: [None] * len(rest)):
            await scheduler._add_to_backlog(trio.current_time() + 86_400)
        assert scheduler._backlog.end == 4


def test_a_round_of_check_backs_visits_another_users_topics_only_in_their_turn() -> None:
    backlog = Backlog(is_open := Mock(return_value=True), lambda topic: topic[0])
    for transaction in range(1_000):
        backlog.add(transaction, f"a{transaction}")
    backlog.add(1_000, "b")
    backlog.begin_round()
    assert list(islice(backlog.round, 3)) == [0, 1_000, 1] and is_open.call_count == 3
    backlog.begin_round()
    assert list(backlog.round) == [1_000, *range(2, 1_000), 0, 1]


async def test_users_get_equal_time_for_check_backs_whose_counts_share_a_commit(tmp_path: Path) -> None:
    async def read(transaction):
        await trio.sleep(2.9 * scheduler._pause_s * (transaction < 3))
        return await read_half(transaction)

    async with secured(tmp_path, transaction_timeout_ms=HOUR_MS) as rig:
        scheduler, order = rig.broker().check_back_scheduler, []
        read_half = scheduler._resolver.read
        for topic, nbytes in [(T, 600_000)] * 3 + [(U, 1)] * 6:
            await rig.ok("root", send(topic, "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", bytes(nbytes), f=4))
        scheduler._scan(trio.current_time())
        await scheduler._add_to_backlog(trio.current_time() + 86_400)
        with (
            patch.object(scheduler._resolver, "read", read),
            patch.object(scheduler._sender, "send", lambda transaction, *_: order.append(transaction) or True),
            patch.object(scheduler, "_is_due", lambda *_: True),
            patch.object(scheduler._state.proposer, "propose_op") as propose,
        ):
            scheduler._begin_round(trio.current_time())
            await scheduler._check_all()
        assert order == [0, 3, 4, 5, 1, 6, 7, 8, 2]
        entries = [call.args[0][1] for call in propose.call_args_list]
        assert len(entries) <= 2 and [*chain(*entries)] == [(transaction, 1) for transaction in order]


async def test_check_backs_that_would_disconnect_their_producer_wait_and_do_not_count(tmp_path: Path) -> None:
    settings = {"transaction_check_interval_ms": 10_000, "transaction_timeout_ms": 4_000}
    async with secured(tmp_path, group={"segment_bytes": 64 << 20}, **settings) as rig:
        for nbytes in [2_000_000] * 40 + [8]:
            await rig.ok("root", send(T, "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", bytes(nbytes), f=4))
        await rig.ok("root", heartbeat("client", {}, "PG"))
        times_checked = rig.broker().state.transactions.times_checked
        await wait_until(lambda: times_checked(40) and sum(map(times_checked, range(41))) == len(rig.pushed), limit=20)
        assert 16 <= len(rig.pushed) < 40 and rig.broker().clients.producer_group_names()


def test_unfinished_rounds_of_check_backs_reach_every_user() -> None:
    backlog, checked = Backlog(lambda _transaction: True, str), []
    for transaction in range(5):
        backlog.add(transaction, f"t{transaction}")
    for _ in range(3):
        backlog.begin_round()
        checked += islice(backlog.round, 2)
    assert checked == [0, 1, 2, 3, 4, 0]


async def test_a_fair_queue_has_a_slice_in_each_pass_beside_a_task_that_takes_longer(nursery) -> None:
    def work():
        now[0] += SLICE_S

    now, passes = [0.0], 0
    queue = FairQueue(SimpleNamespace(monotonic=lambda: now[0]), SLICE_S / 2)
    nursery.start_soon(queue.run, lambda: None)
    for _ in range(40):
        queue.add("user", work)
    while "user" in queue:
        now[0], passes = now[0] + 2 * SLICE_S, passes + 1
        await trio.lowlevel.checkpoint()
    assert passes < 70


def test_a_round_of_check_backs_drops_ended_transactions_in_steps_and_follows_the_rules() -> None:
    users = {"a": "first", "b": "first", "c": "first"}
    backlog = Backlog(lambda transaction: transaction >= 3 * PART_CALLS, users.get)
    for transaction, topic in enumerate("a" * 3 * PART_CALLS + "bbcc"):
        backlog.add(transaction, topic)
    users["c"] = "second"
    backlog.begin_round()
    assert [each and each % PART_CALLS for each in backlog.round] == [None, 0, 2, None, 1, 3, None]
    backlog.begin_round()
    assert {users: list(topics) for users, topics in backlog._turns.items()} == {"first": ["b"], "second": ["c"]}
    assert sorted(backlog._by_topic) == ["b", "c"]


async def test_a_departed_clients_messages_return_while_a_scan_of_all_leases_goes_on(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        broker, node = rig.broker(), rig.cluster.nodes[rig.leader]
        await add_pops(rig, range(count := 16 * PART_CALLS))
        for at in range(count):
            receiver, rows = (G, T, 0, "last" if at == count - 1 else "other"), [[G, T, 0, at, 1, 1]]
            broker.state.proposer.propose_op(("pop_lease", *receiver, False, True, "", "", rows), Mock())
        await log(node, "pop_user", G, "consumer")
        checked = []
        with patch.object(broker.leases, "_check", lambda lease, _now, has_gone: checked.append(has_gone)):
            broker.leases.client_gone("last", True)
            await wait_until(lambda: any(checked))
        assert checked.index(True) < count / 2


async def test_a_user_gets_many_cheap_redeliveries_for_a_costly_one_of_another(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.pop.revive.COPIED_AT_ONCE_BYTES", 100_000)
    monkeypatch.setattr("broker.pop.revive._PROPERTY_BYTES", 1)
    async with secured(tmp_path) as rig:
        reviver, groups = rig.broker().reviver, []
        for _ in range(20):
            for who, topic, group, size in ("consumer", T, G, 100_000), ("other", U, H, 1):
                await rig.ok("root", send(topic, body=bytes(size), e=0))
                await rig.ok(who, pop(topic, group))
        copy_of = reviver._redelivery_of
        with patch.object(reviver, "_redelivery_of", lambda *row: groups.append(row[0].group) or copy_of(*row)):
            await reviver.revive_due(trio.current_time() + 86_400)
        assert groups[:22].count(H) == 20 and len(groups) == 40  # the first message of T is small


async def test_the_deadlines_of_finished_pops_are_removed_in_steps() -> None:
    def add(*starts: int) -> None:
        for start in starts:
            table._add(BatchKey(G, T, 0, start, 0), Batch(start, 1), 0.0)

    table = PopTable(Mock(), float, Mock(), {}.get)
    add(*range(1_000))
    for start in range(1_000):
        table._close(BatchKey(G, T, 0, start, 0), int(start % 100 != 0))
    with lines_per_pass() as lines:
        add(*range(1_000, 1_005))
        assert [key.start for key in table.deadlines.take_due(0.5, 10)] == [0]
    assert sum(lines) < 1_000
    add(*range(1_005, 1_200))
    assert not table.deadlines._unswept and len(table.deadlines._heaps[None]) == 209
    due = table.deadlines.take_due(10.0, 1_000)
    assert [key.start for key in due] == [
        *range(100, 1_000, 100),
        *range(1_000, 1_200),
    ]


async def test_a_loop_over_large_cached_messages_lets_other_tasks_run(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        state = rig.broker().state
        await rig.ok("root", send(body=bytes(STEP_BYTES // 2), e=0))
        with at_most_per_pass(2, state.reader, "read_message"):
            for _ in range(8):
                assert await state.reader.read_queued(state.queues, T, 0, 1)


REPORTS = {
    "topic": Request(Code.TOPIC_DESCRIBE, {"topic": T}),
    "offsets": Request(Code.GET_CONSUME_STATS, {"consumerGroup": G}),
    "message": Request(
        Code.GET_CONSUME_STATS, {"consumerGroup": G, "topic": T, "withLag": "true", "queueId": 0, "messageOffset": 9}
    ),
    "details": Request(Code.GROUP_DETAILS, {"consumerGroup": G, "maxMessages": 5}),
    "lags": Request(Code.GROUP_LAGS, body={"groups": [G]}),
    "broker": Request(Code.GET_BROKER_CONSUME_STATS),
}


async def add_pops(rig, offsets: range) -> None:
    await rig.ok("root", send(body=encode_batch_item(0, b"x", b"") * len(offsets), m="true", e=0))
    await log(rig.cluster.nodes[rig.leader], "pop", [[G, T, 0, at + 1, at, 1, HOUR_MS, 1] for at in offsets])


@pytest.mark.parametrize("report", REPORTS)
async def test_a_report_examines_many_pops_in_steps(tmp_path: Path, monkeypatch, report: str) -> None:
    count = 3_000
    monkeypatch.setattr("broker.remoting.topic_reports.STEPS_AT_ONCE", 4)
    monkeypatch.setattr("broker.remoting.incremental.STEPS_AT_ONCE", 4)
    async with secured(tmp_path) as rig:
        await add_pops(rig, range(count))
        await rig.settle()
        with lines_per_pass() as lines:
            await rig.ok("root", REPORTS[report])
        assert max(lines) < count < sum(lines)


async def test_few_of_a_users_waiting_reports_keep_a_copy_of_its_pops(tmp_path: Path, monkeypatch) -> None:
    def counted(*arguments):
        kept.add(progress := Progress(*arguments))
        counts.append(len(kept))
        return progress

    kept, counts = WeakSet(), []
    monkeypatch.setattr("broker.remoting.incremental.STEPS_AT_ONCE", 1)
    monkeypatch.setattr("broker.remoting.progress.Progress", counted)
    async with secured(tmp_path) as rig:
        await add_pops(rig, range(2_000))
        async with trio.open_nursery() as nursery:
            for _ in range(4 * BEGUN_MAX):
                nursery.start_soon(rig.ok, "root", REPORTS["offsets"])
        assert len(counts) == 4 * BEGUN_MAX and max(counts) <= BEGUN_MAX + 1


async def test_a_lag_is_of_one_moment_although_messages_are_sent_and_popped_meanwhile(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await add_pops(rig, range(100))
        broker, end = rig.broker(), rig.broker().state.queues.max_offset(T, 0)
        queues = queue_lags(broker.state, broker.clients, G, T, {T: 0})
        assert next(queues) is None
        await add_pops(rig, range(100, 150))
        assert next(filter(None, queues)) == QueueLag(0, 100, lag=end, end=end, first_unfinished=0, consumed=0)


async def test_statistics_and_requesters_keep_no_long_text_of_a_client(tmp_path: Path) -> None:
    def kept_bytes() -> int:
        tables = broker.requesters._senders._rows, broker.access._owners, *broker.stats._items.values()
        return sum(map(sys.getsizeof, chain(*tables)))

    async with secured(tmp_path) as rig:
        broker, text = rig.broker(), "\N{GRINNING FACE}" + "c" * 1_000
        before = kept_bytes()
        sent = await rig.ok("root", send(T, f"REPLY_TO_CLIENT\x01{text}\x02"))
        ext = {"group": G, "offset": int(sent.ext["msgId"][-16:], 16), "delayLevel": 1, "originTopic": text}
        await rig.ok("consumer", Request(Code.CONSUMER_SEND_MSG_BACK, ext))
        assert broker.requesters.find(text) is not None
        assert broker.stats._items[SEND_BACK_NUMS].keys() == {f"{T}@{G}"}
        assert kept_bytes() - before < len(text)


async def notifications_received(rig, connections: str) -> None:
    await wait_until(lambda: not rig.broker().consumers._unnotified)
    for via in connections:  # the response follows them
        await rig.ok("root", send(e=0), via=via)


async def test_members_that_leave_together_cause_one_notification_for_each_other_member(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        for number in range(8):
            await rig.ok("root", heartbeat(f"c{number}", {G: [T]}), via=str(number))
        await notifications_received(rig, "01234567")
        rig.pushed.clear()
        clients = rig.broker().clients
        for member in list(clients.consumer_group(G).members)[:4]:
            clients.disconnected(member)
        await notifications_received(rig, "01234567")
        notified = sorted(map(int, rig.pushed_to(Code.NOTIFY_CONSUMER_IDS_CHANGED)))
        assert notified == list(range(4, 8))


async def test_changes_during_a_round_of_notifications_share_the_next_round(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        for number in range(8):
            await rig.ok("root", heartbeat(f"c{number}", {G: [T]}), via=str(number))
        await notifications_received(rig, "01234567")
        service, group, notified = rig.broker().consumers, rig.broker().clients.consumer_group(G), []

        def notify(member, **_named):
            notified.append(member)
            if len(notified) <= 8:
                service._notify_members(group)

        set_step_clock(rig.broker(), slow_clock().monotonic)
        with patch.object(service, "notify", notify):
            service._notify_members(group)
            await wait_until(lambda: ("notify", G) not in rig.broker().state.steps._unfinished)
        assert notified == 2 * list(group.members)


async def test_a_departure_examines_each_member_once_for_all_of_its_topics(tmp_path: Path) -> None:
    class Reports(dict):
        def get(self, *arguments):
            return super().get(*arguments)

    async with secured(tmp_path) as rig:
        for name, topics in {"a": [T], "b": [T, U], "c": [T, U, *(f"own-{each}" for each in range(100))]}.items():
            await rig.ok("root", heartbeat(name, {G: topics}), via=name)
        group: ConsumerGroup = rig.broker().clients.consumer_group(G)
        group.reported = Reports(group.reported)
        with at_most_per_pass(4, Reports, "get"):
            await rig.ok("root", Request(Code.UNREGISTER_CLIENT, {"clientID": "c", "consumerGroup": G}), via="c")
        assert set(group.subscriptions) == {T, U}


async def test_a_check_back_tests_the_rights_of_no_more_producers_than_it_needs(tmp_path: Path) -> None:
    async with secured(tmp_path, transaction_check_interval_ms=100, transaction_timeout_ms=100) as rig:
        for number, who in enumerate(["other"] * 8 + ["producer"] * 8):
            await rig.ok(who, heartbeat(f"c{number}", {}, "PG"), via=str(number))
        with at_most_per_pass(2, rig.broker().access, "may_receive_check_back"):
            await rig.ok("producer", send(T, "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", f=4))
            await wait_until(lambda: rig.pushed_to(Code.CHECK_TRANSACTION_STATE))
        assert int(rig.pushed_to(Code.CHECK_TRANSACTION_STATE)[0]) >= 8


async def test_an_ordered_pop_searches_the_leases_of_its_owner_once_for_all_queues(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        wide = {"topic": T, "readQueueNums": 8, "writeQueueNums": 8, "perm": 6}
        await rig.ok("root", Request(Code.UPDATE_AND_CREATE_TOPIC, wide))
        for queue_id in range(8):
            await rig.ok("root", send(e=queue_id))
        with at_most_per_pass(1, rig.broker().pops, "_is_overtaken"):
            await rig.ok("root", pop(queueId=-1, maxMsgNums=8, order="true"))


async def test_full_batches_of_due_messages_follow_each_other_without_a_pause(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(timers, "_BATCH_UNITS", 2)
    monkeypatch.setattr(timers, "_BATCH_INTERVAL_S", 5.0)
    async with secured(tmp_path) as rig:
        due_ms, queues = rig.cluster.env.clock.wall_ms() + 10_000, rig.broker().state.queues
        for _ in range(8):
            await rig.ok("root", send(T, f"TIMER_DELIVER_MS\x01{due_ms}\x02", e=0))
        await wait_until(lambda: queues.max_offset(T, 0) > 1, limit=30)
        await wait_until(lambda: queues.max_offset(T, 0) == 9, limit=1)


async def test_a_client_that_leaves_many_groups_has_their_members_notified_in_steps(tmp_path: Path) -> None:
    groups = {f"g{number}": [T] for number in range(8)}
    async with secured(tmp_path) as rig:
        for name in "ab":
            await rig.ok("root", heartbeat(name, groups), via=name)
        await notifications_received(rig, "ab")
        rig.pushed.clear()
        with patch.object(GroupService, "notify", side_effect=AssertionError):
            rig.broker().clients.disconnected(next(iter(rig.broker().clients.consumer_group("g0").members)))
        await wait_until(lambda: rig.pushed_to(Code.NOTIFY_CONSUMER_IDS_CHANGED) == ["b"] * 8)


@pytest.mark.parametrize("is_ordered", [False, True])
async def test_a_batch_of_acknowledgements_expands_few_bitmaps_at_once(tmp_path: Path, is_ordered: bool) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("root", send(body=encode_batch_item(0, b"x", b"") * 32, m="true", e=0))
        pop_ms = int((await rig.ok("root", pop(maxMsgNums=32, order=str(is_ordered).lower()))).ext["popTime"])
        receipt = {"c": G, "t": T, "r": "0", "so": 0, "q": 0, "rq": 999 * is_ordered, "pt": pop_ms, "it": HOUR_MS}
        acks = [receipt | {"b": b64encode(b"\xff" * 4).decode()}] * 128
        with at_most_per_pass(PART_ROWS // 32, ack, "offsets_of"):
            ack.offsets_of(0, 0)  # unordered receipts need no call
            await rig.ok("root", Request(Code.BATCH_ACK_MESSAGE, body={"brokerName": "broker-a", "acks": acks}))
        assert rig.broker().state.offsets.query(G, T, 0) == 32 and not rig.broker().state.tables.pop.in_flight


async def test_a_burst_of_ordered_batch_acknowledgements_logs_few_at_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("root", send(body=encode_batch_item(0, b"x", b"") * 32, m="true", e=0))
        pop_ms = int((await rig.ok("consumer", pop(maxMsgNums=32, order="true"))).ext["popTime"])
        receipt = {"c": G, "t": T, "r": "0", "so": 0, "q": 0, "rq": 999, "pt": pop_ms, "it": HOUR_MS}
        acks = [receipt | {"b": b64encode(b"\xff" * 4).decode()}] * 4
        request = Request(Code.BATCH_ACK_MESSAGE, body={"brokerName": "broker-a", "acks": acks})
        with patch.object(rig.broker().acks, "_log") as log:
            responses = [rig.in_background("consumer", request) for _ in range(40)]
            await wait_until(lambda: log.call_count * 128 >= PART_ROWS)
            await rig.ask("consumer", pop(maxMsgNums=0))  # it follows them on their connection
            assert log.call_count * 128 == PART_ROWS
        for call in log.call_args_list:
            rig.broker().acks._log(*call.args)
        await wait_until(lambda: all(responses))
        assert {each[0].code for each in responses} == {0} and rig.broker().state.offsets.query(G, T, 0) == 32


async def test_a_pop_is_charged_for_the_queues_that_begin_with_another_members_task(tmp_path: Path) -> None:
    jobs, queues = create_topic("jobs"), 64
    sizes = {"readQueueNums": queues, "writeQueueNums": queues, "attributes": "+work.queue=true"}
    own = pop("jobs", queueId=-1, expType="SQL92", exp=" OR ".join(f"a={number}" for number in range(800)))
    async with secured(tmp_path) as rig:
        await rig.ok("root", jobs._replace(ext=jobs.ext | sizes))
        for request in own, pop("jobs", queueId=-1, exp="old"):
            await rig.ask("root", request)
        tasks = encode_batch_item(0, b"x", b"TAGS\x01old\x02") + encode_batch_item(0, b"x", b"") * 3
        for queue_id in range(queues):
            await rig.ok("root", send("jobs", body=tasks, m="true", e=queue_id))
        await rig.settle()
        with at_most_per_pass(queues, AnyFilter, "evaluate"):
            assert not (await rig.ask("root", own)).body
        assert (await rig.ok("root", pop("jobs", queueId=-1, exp="old"))).body


async def test_the_deletion_of_many_retry_topics_examines_the_waiting_pulls_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        for name in (f"topic-{number}" for number in range(8)):
            for request in create_topic(name), send(name, e=0), pop(name, invisibleTime=1_000):
                await rig.ok("root", request)
        await wait_until(lambda: rig.broker().state.topics.get(pop_retry_topic(G, name, RETRY_V2)))
        with patch.object(rig.broker().long_poll, "_wake") as wake:
            await rig.ok("root", Request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": G, "cleanOffset": "true"}))
        assert rig.broker().state.topics.get(pop_retry_topic(G, name, RETRY_V2)) is None and wake.call_count == 1


async def test_a_groups_waiting_polls_are_woken_and_ended_in_steps(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        waits, ended, caller = rig.broker().pop_waits, [], SimpleNamespace(is_closed=False, peer_text="-")
        deadline = rig.cluster.env.clock.monotonic() + SUSPEND_MAX_MS / 1000
        for queue_id in range(3 * PART_ROWS):
            waiting = Waiting(caller, deadline, bool, lambda: ended.append(1), "")
            assert waits.park((G, T, queue_id), (T,), waiting)
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with at_most_per_pass(PART_ROWS, PopWaits, "wake"):
            waits.wake_topic(G, T)
            await rig.ok("root", send(U))
        with at_most_per_pass(PART_ROWS, PopWaits, "_remove"):
            waits.end_of(G)
            assert not any(waits.count((G, T, queue_id)) for queue_id in range(3 * PART_ROWS))
            await wait_until(lambda: len(ended) == 3 * PART_ROWS)
        await wait_until(lambda: not waits._by_key)


@pytest.mark.parametrize(("pass_s", "steps"), [(0.0, 1), (0.014, 4), (1.0, 6)])
async def test_a_paced_task_works_for_a_bounded_part_of_the_time_that_it_has_waited(pass_s, steps) -> None:
    async def busy_pass():
        now[0] += pass_s
        done.append(0)

    now, done = [0.0], [0]
    pacer = Pacer(1, lambda: now[0])
    with patch.object(trio.lowlevel, "checkpoint", busy_pass):
        for _ in range(30):
            now[0], done[-1] = now[0] + 0.0009, done[-1] + 1
            await pacer.add()
    assert set(done[1:-1]) == {steps}


def test_heavy_items_shorten_a_step() -> None:
    assert [bool(pause) for _item, pause in by_weight([1, 1, 9, 1, 3, 1], int, 4)] == [0, 0, 0, 1, 0, 1]


async def test_large_commits_that_wait_for_the_log_leave_room_for_a_small_one(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.transactions.resolve._GATHERED_BYTES_MAX", 240_000)
    async with secured(tmp_path) as rig:
        halves = [await rig.ok("root", send(T, "TRAN_MSG\x01true\x02", bytes(50_000), f=4)) for _ in range(8)]
        halves.append(await rig.half(U))
        resolver, results = rig.broker().transactions.resolver, []
        for number in range(len(halves)):
            resolver.settle(number, await resolver.read_encoded(number), Decision.COMMIT, results.append)
        assert len(results) == 6 and all(results), "these large ones are postponed"
        await wait_until(lambda: results[6:] == [None] * 3)


def test_the_keys_of_copied_messages_count_towards_a_step() -> None:
    assert properties_in(b"KEYS\x01" + b"k " * 16_000 + b"\x02") > STEP_PROPERTIES // 8
    assert properties_in(b"note\x01" + b"k " * 16_000 + b"\x02") == 1


async def test_a_pop_examines_few_of_its_retries_for_other_members(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.remoting.pop._TERMS_EXAMINED_MAX", 1)
    jobs, own = create_topic("jobs"), pop("jobs", queueId=-1, maxMsgNums=8, expType="SQL92", exp="z IS NULL")
    async with secured(tmp_path) as rig:
        await rig.ok("root", jobs._replace(ext=jobs.ext | {"attributes": "+work.queue=true"}))
        await rig.ask("root", own)
        await rig.ok("root", send("jobs", body=encode_batch_item(0, b"x", b"") * 8, m="true", e=0))
        await rig.ok("root", own._replace(ext=own.ext | {"invisibleTime": 1_000}))
        await wait_until(lambda: rig.broker().state.queues.max_offset(pop_retry_topic(G, "jobs", RETRY_V2), 0) == 8)
        with patch.object(AnyFilter, "matches", autospec=True, side_effect=AnyFilter.matches) as matches:
            assert not (await rig.ask("root", pop("jobs", queueId=-1, maxMsgNums=8, exp="none"))).body
        assert sum(bool(call.args[0].sql92) for call in matches.call_args_list) == 1
        assert rig.broker().state.tables.pop.in_flight == 8


def test_chosen_key_hashes_do_not_choose_their_slots_in_a_set() -> None:
    assert len({hash(each) % 4_096 for each in Wanted(range(0, 1 << 32, 1 << 22))._salted}) > 100


def test_a_key_is_found_in_many_topics_with_one_pass_over_the_index() -> None:
    rows = Rows()
    for column in rows.hashes, rows.positions, rows.seconds:
        column.extend(range(100))
    with patch("broker.storage.key_index.rows_of", None):
        assert list(rows.find_any(Wanted(range(0, 200, 10)), 85, 15, 100)) == list(range(80, 10, -10))
