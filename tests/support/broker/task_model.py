"""Runs generated steps on a held topic, accounts for its tasks, and shortens a sequence that loses one."""

import tempfile
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import product
from pathlib import Path

import pytest
import trio

import quorate
from broker.consume.task_audit import TaskAudit
from broker.storage.records import decode_record
from quorate.remoting.codes import RequestCode
from tests.support.broker.trims import pass_traffic
from tests.support.client.jobs import (
    DISCARDING,
    WORK,
    abandon,
    declare,
    repeat_at_deposed_leader,
    uncommitted,
)
from tests.support.client.whole_cluster import second_raft_group, unreachable, whole_cluster
from tests.support.env import wait_until

GROUPS = "ghk"
KINDS = {"pull": {}, "key": {"order_by": "key"}, "orderly": {"orderly": True}, "pop": {"pop": True}}
FILTERS = {"abc": "*", "a": "a", "b": "b", "ab": "a || b", "c": quorate.Sql("kind = 'c'")}
"""By the tags that they match."""
DRAIN_S = 90


def seeds(count, *quick):
    return [pytest.param(each, marks=() if each in quick else pytest.mark.slow) for each in range(count)]


async def task_at(state, queue_id, offset):
    data = await state.reader.read_queued(state.queues, "jobs", queue_id, offset)
    return data and bytes(decode_record(data).body).decode()


def passed_by_all(state, queue_id):
    offsets = (state.offsets.query(group, "jobs", queue_id) or 0 for group in state.holds.subscribers("jobs"))
    return min(offsets, default=0)


class Model:
    """Runs steps, and records which tasks the manual lets go. A task is its tag and a number."""

    attributes = WORK

    def __init__(self, mq, namesrv, clusters, nursery):
        self.mq, self.admin, self.namesrv, self.clusters, self.nursery = mq, mq.admin, namesrv, clusters, nursery
        self.sent, self.acknowledged, self.given_up = set(), set(), set()
        self.running = []
        self.skipped = set()
        """What filters and resets may have skipped in the held topic. It is finished once all groups have passed it."""
        self.counted = set()
        self.is_work_queue = True

    async def begin(self):
        await declare(self.mq, 0, self.attributes, queues=2)

    async def _states(self, where="ab"):
        return {name: each.nodes[await each.leader()].state for name, each in self._up(where).items()}

    def watch_counts(self, patch):
        """Note which tasks are counted. A total may include received ones, and would hide a loss."""
        count_skipped = TaskAudit._count_skipped

        async def watched(audit, topic, queue_id, offsets):
            count, end = await count_skipped(audit, topic, queue_id, offsets)
            for offset in range(offsets.start, end) if count else ():
                if (await count_skipped(audit, topic, queue_id, range(offset, offset + 1)))[0]:
                    self.counted.add(await task_at(audit._state, queue_id, offset))
            return count, end

        patch.setattr(TaskAudit, "_count_skipped", watched)

    @contextmanager
    def _reading(self, tags):
        self.running.append(tags)
        self._note_readers()
        try:
            yield
        finally:
            self._note_readers()
            self.running.remove(tags)

    def _note_readers(self):
        for tags in self.running:
            if not self.is_work_queue:
                self.skipped |= {task for task in self.sent if task[0] not in tags}

    def _note_delivery(self, _group, task, outcome):
        if outcome == "ack":
            self.acknowledged.add(task)

    def _up(self, where="ab"):
        """Return the Raft groups that are up, and whose names end with one of the given letters."""
        return {name: each for name, each in self.clusters.items() if name[-1] in where and each.nodes}

    async def _call(self, code, where="ab", body=b"", **fields):
        for cluster in self._up(where).values():
            with suppress(quorate.QuorateError):
                await self.admin.call(cluster.address("n0"), code, fields, body)

    async def step(self, name, *arguments):
        with suppress(quorate.NoGroup, quorate.InvalidArgument, quorate.RequestRefused):
            await getattr(self, name)(*arguments)
        self._note_readers()

    async def send(self, tags):
        for tag in tags:
            task = f"{tag}{len(self.sent)}"
            await self.mq.send("jobs", task, tag=tag, properties={"kind": tag}, order_key=str(len(self.sent) % 3))
            self.sent.add(task)

    async def consume(self, group, kind, tags, outcomes, patience_s=2):
        with self._reading(tags):
            await self._consume(group, kind, tags, outcomes, patience_s)

    async def _consume(self, group, kind, tags, outcomes, patience_s):
        async with (
            quorate.connect(self.namesrv, env=self.clusters["broker-a"].env) as mq,
            mq.subscribe("jobs", group=group, filter=FILTERS[tags], **KINDS[kind]) as inbox,
        ):
            for outcome in outcomes:
                if (message := await inbox.receive(timeout=patience_s)) is None:
                    break
                self._note_delivery(group, message.body.decode(), outcome)
                if outcome == "ack":
                    message.ack()
                elif outcome == "nak":
                    message.nak(delay=5)
                elif outcome == "reject":
                    message.reject()

    async def start(self, *reader):
        self.nursery.start_soon(self.consume, *reader, 12)
        await trio.sleep(0.5)

    async def abandon(self, group, count, invisible_ms):
        with suppress(quorate.QuorateError):  # the group may be deleted meanwhile
            await abandon(self.mq, group, count, invisible_ms)

    async def create(self, group, is_subscribed, retry_queues):
        await self.admin.create_group(group, topics=["jobs"] * is_subscribed, retry_queues=retry_queues)

    async def delete(self, groups, how):
        async def delete(group):
            await self.admin.delete_group(group, clean_offsets=how == "clean")
            for prefix in ("%RETRY%", "%DLQ%") if how == "mqadmin" else ():
                await self._call(RequestCode.DELETE_TOPIC_IN_BROKER, topic=prefix + group)

        async with trio.open_nursery() as nursery:
            for group in groups:
                nursery.start_soon(delete, group)

    async def clone(self, source, destination, has_topic):
        fields = {"srcGroup": source, "destGroup": destination, "topic": "jobs" * has_topic}
        await self._call(RequestCode.CLONE_GROUP_OFFSET, **fields)

    async def reset(self, group, to):
        for each in await self.admin.reset_offsets(group, "jobs", to):
            state = (await self._states())[each.broker_name]
            for offset in range(each.from_offset or 0, each.to_offset):
                if offset < passed_by_all(state, each.queue_id):
                    self.given_up.add(await task_at(state, each.queue_id, offset))
                elif not self.is_work_queue:
                    self.skipped.add(await task_at(state, each.queue_id, offset))

    async def pull_by_hand(self, group, tags, queue_id, count, where="a"):
        consumer, queue = self.mq.pull_consumer(group), quorate.MessageQueue("jobs", f"broker-{where}", queue_id)
        with self._reading(tags), suppress(quorate.QuorateError):
            result = await consumer.pull(queue, await consumer.query(queue), filter=FILTERS[tags], max_messages=count)
            for each in result.messages:
                self._note_delivery(group, bytes(each.body).decode(), "ack")
            await consumer.commit(queue, result.next_offset)

    async def fail_during(self, change):
        """Pull tasks and send them back while the leader has a change that is never committed, and gives up none."""
        await self.create("g", True, 1)
        cluster, consumer, reached = self.clusters["broker-a"], self.mq.pull_consumer("g"), {}

        async def fail(queue):
            with suppress(quorate.QuorateError):
                result = await consumer.pull(queue, 0, max_messages=1)
                for each in result.messages:
                    fields = {"group": "g", "offset": each.physical_offset, "delayLevel": 1}
                    await self.admin.call(cluster.address(leader), RequestCode.CONSUMER_SEND_MSG_BACK, fields)
                reached[queue] = result.next_offset

        async with (
            uncommitted(self.mq, cluster, *DISCARDING[change], is_lost=True) as leader,
            trio.open_nursery() as nursery,
        ):
            for queue_id in range(2):
                nursery.start_soon(fail, quorate.MessageQueue("jobs", "broker-a", queue_id))
        for queue, offset in reached.items():
            await consumer.commit(queue, offset)

    async def repeat_purged(self):
        self.given_up |= self.sent
        await repeat_at_deposed_leader(self.mq, self.clusters["broker-a"], "purge", task := f"x{len(self.sent)}")
        self.sent.add(task)

    async def together(self, *steps):
        async with trio.open_nursery() as nursery:
            for step in steps:
                nursery.start_soon(self.step, *step)

    async def resend(self, group):
        await self.admin.resend_dead_letters(group)

    async def resize(self, count, is_closing):
        await self.admin.create_topic("jobs", queues=count, attributes={})
        if is_closing:
            await self.admin.create_topic("jobs", read_queues=count)

    async def convert(self):
        self.is_work_queue = not self.is_work_queue
        await self.admin.create_topic("jobs", attributes={"work.queue": self.is_work_queue, "hold.unread": True})
        for state, queue_id in product((await self._states()).values(), range(3)) if self.is_work_queue else ():
            offsets = range(passed_by_all(state, queue_id))
            self.given_up |= self.skipped & {await task_at(state, queue_id, offset) for offset in offsets}

    async def restart(self, where="a"):
        cluster = self.clusters[f"broker-{where}"]
        await cluster.kill(leader := await cluster.leader())
        await cluster.start(leader)
        node = cluster.nodes[await cluster.leader()]
        await node.registration.routed.wait()

    async def stop(self, where):
        for cluster in self._up(where).values():
            for name in cluster.configs:
                await cluster.kill(name)

    async def resume(self, where):
        cluster = self.clusters[f"broker-{where}"]
        for name in cluster.configs:
            await cluster.start(name)
        await cluster.nodes[await cluster.leader()].registration.routed.wait()

    async def partition(self, where):
        for name, cluster in self.clusters.items():
            for node in cluster.nodes.values():
                vars(node.registration).pop("invoke", None)
                if name[-1] in where:
                    node.registration.invoke = unreachable

    async def press(self):
        async with trio.open_nursery() as nursery:
            for cluster in self._up().values():
                nursery.start_soon(pass_traffic, cluster.nodes[await cluster.leader()], 10)

    async def wait(self, seconds):
        await trio.sleep(seconds)

    async def drain(self, kind, who):
        """Consume with a new group, with all groups or with one that returns, and describe any missing tasks."""
        await wait_until(lambda: not self.running, limit=DRAIN_S, every=1)
        if not self.is_work_queue:
            await self.convert()
        await self.resize(3, is_closing=False)
        groups = [each.group for each in await self.admin.groups()]
        for group in () if who == "all" else groups:
            await self.delete(group, "clean")
        return await self._finish({"all": [*groups, "new"], "new": ["new"], "old": ["g", "new"]}[who], kind)

    async def _finish(self, groups, kind):
        for group in groups:
            self.nursery.start_soon(self.consume, group, kind, "abc", ["ack"] * 1_000, DRAIN_S)
            await trio.sleep(0.5)
        for _ in range(0, DRAIN_S, 3):
            if not (missing := self._missing(await self._dead_letters())):
                return None
            await trio.sleep(3)
        return f"{sorted(missing)} are missing"

    def _missing(self, dead):
        return self.sent - self.acknowledged - self.given_up - self.counted - dead

    async def _dead_letters(self):
        found = set()
        for group in GROUPS:
            if any(state.queues.queues_of("%DLQ%" + group) for state in (await self._states()).values()):
                found |= {each.body.decode() for each in await self.admin.dead_letters(group, unsent=True)}
        return found


async def problem_of(folder, steps, nodes, is_shared, kind=Model, **settings):
    with tempfile.TemporaryDirectory(dir=folder) as own, pytest.MonkeyPatch.context() as patch:
        async with whole_cluster(Path(own), nodes, **settings) as (mq, namesrv, cluster), AsyncExitStack() as stack:
            clusters = {"broker-a": cluster}
            if is_shared:
                clusters["broker-b"] = await stack.enter_async_context(
                    second_raft_group(Path(own), namesrv, **settings)
                )
            nursery = await stack.enter_async_context(trio.open_nursery())
            model = kind(mq, namesrv, clusters, nursery)
            await model.begin()
            model.watch_counts(patch)
            for step in steps[:-1]:
                await model.step(*step)
            problem = await model.drain(*steps[-1][1:])
            nursery.cancel_scope.cancel()
    return problem


async def check(folder, steps, *layout, **settings):
    if problem := await problem_of(folder, steps, *layout, **settings):
        for index in reversed(range(len(steps) - 1)):
            if found := await problem_of(folder, fewer := steps[:index] + steps[index + 1 :], *layout, **settings):
                steps, problem = fewer, found
        pytest.fail(f"{problem} after {steps}", pytrace=False)
