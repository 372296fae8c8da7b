"""Whatever users and operators do to a work queue, each task is acknowledged, dead, counted or explicitly given up.

Each seed draws a sequence of steps. A failure prints the shortest part of it that still fails.
"""

import random
import tempfile
from collections import defaultdict
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import product
from pathlib import Path

import pytest
import trio

import quorate
from broker.consume.task_audit import TaskAudit
from broker.storage.records import decode_record
from quorate.remoting.codes import RequestCode
from tests.support.client.jobs import WORK, abandon, declare
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import wait_until

GROUPS = "ghk"
KINDS = {"pull": {}, "key": {"order_by": "key"}, "orderly": {"orderly": True}, "pop": {"pop": True}}
FILTERS = {"abc": "*", "a": "a", "b": "b", "ab": "a || b", "c": quorate.Sql("kind = 'c'")}
"""By the tags that they match."""
LAYOUTS = [(1, False), (1, False), (1, True), (3, False)]
"""The number of nodes, and whether a second Raft group shares the queue."""
DRAIN_S = 90
SEEDS = [pytest.param(each, marks=() if each in (2, 3, 45, 225) else pytest.mark.slow) for each in range(400)]


def draw(seed):
    """Return steps as (method of `Model`, *arguments). Each seed leaves some kinds out, so that the others meet."""
    rng = random.Random(seed)
    pick, groups = rng.choice, GROUPS[: rng.choice([1, 2, 2, 3])]
    filters = pick([["abc"], ["abc", "a"], [*FILTERS], [*FILTERS]])

    def reader():
        outcomes = rng.choices(["ack", "nak", "reject", "keep"], [2, 4, 1, 2], k=rng.randint(1, 4))
        return pick(groups), pick([*KINDS, "pop"]), pick(filters), outcomes

    def steps_of(names, count):
        return [(name, *arguments[name]()) for name in rng.choices(names, k=count)]

    arguments = {
        "send": lambda: ["".join(rng.choices("abc", k=rng.randint(1, 4)))],
        "consume": reader,
        "delete": lambda: ["".join(rng.choices(groups, k=pick([1, 1, 2]))), pick(["clean", "keep", "mqadmin"])],
        "start": reader,
        "create": lambda: [pick(groups), pick([True, True, False]), pick([0, 1, 1, 2])],
        "abandon": lambda: [pick(groups), rng.randint(1, 3), pick([100, 15_000])],
        "clone": lambda: [pick(groups), pick(GROUPS), pick([False, True])],
        "reset": lambda: [pick(groups), pick(["earliest", "latest"])],
        "resend": lambda: [pick(groups)],
        "resize": lambda: [rng.randint(1, 3), pick([False, True])],
        "pull_by_hand": lambda: [pick(groups), pick(filters), pick([0, 1]), pick([1, 32])],
        "together": lambda: steps_of(["create", "delete", "clone", "abandon", "pull_by_hand"], 3),
        "convert": list,
        "restart": list,
        "wait": lambda: [pick([1, 11, 31])],
    }
    names = [
        "send",
        "send",
        "consume",
        "create",
        "delete",
        *rng.choices([*arguments, "convert", "reset", "clone"], k=7),
    ]
    steps = [("create", each, True, 1) for each in groups if rng.random() < 0.7] + [("send", "abca")]
    steps += [*steps_of(names, rng.randint(10, 30)), ("wait", pick([0, 21]))]
    return [*steps, ("drain", pick([*KINDS]), pick(["all", "new", "old"]))]


async def task_at(state, queue_id, offset):
    data = await state.reader.read_queued(state.queues, "jobs", queue_id, offset)
    return data and bytes(decode_record(data).body).decode()


def passed_by_all(state, queue_id):
    offsets = (state.offsets.query(group, "jobs", queue_id) or 0 for group in state.holds.subscribers("jobs"))
    return min(offsets, default=0)


class Model:
    """Runs steps, and records which tasks the manual lets go. A task is its tag and a number."""

    def __init__(self, mq, namesrv, clusters, nursery):
        self.mq, self.admin, self.namesrv, self.clusters, self.nursery = mq, mq.admin, namesrv, clusters, nursery
        self.sent, self.acknowledged, self.given_up = set(), set(), set()
        self.received = defaultdict(set)
        self.running = []
        self.skipped = set()
        """What filters and resets may have skipped in the held topic. It is finished once all groups have passed it."""
        self.counted = set()
        self.is_work_queue = True

    async def _states(self):
        return {name: each.nodes[await each.leader()].state for name, each in self.clusters.items()}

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

    async def _call(self, code, **fields):
        for cluster in self.clusters.values():
            with suppress(quorate.QuorateError):
                await self.admin.call(cluster.address("n0"), code, fields)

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
                self.received[group] |= self.sent if kind == "pop" else {message.body.decode()}  # pops prefetch
                if outcome == "ack":
                    self.acknowledged.add(message.body.decode())
                    message.ack()
                elif outcome == "nak":
                    message.nak(delay=5)
                elif outcome == "reject":
                    message.reject()

    async def start(self, *reader):
        self.nursery.start_soon(self.consume, *reader, 12)
        await trio.sleep(0.5)

    async def abandon(self, group, count, invisible_ms):
        self.received[group] |= self.sent
        with suppress(quorate.QuorateError):  # the group may be deleted meanwhile
            await abandon(self.mq, group, count, invisible_ms)

    async def create(self, group, is_subscribed, retry_queues):
        await self.admin.create_group(group, topics=["jobs"] * is_subscribed, retry_queues=retry_queues)

    async def delete(self, groups, how):
        async def delete(group):
            await self.admin.delete_group(group, clean_offsets=how == "clean")
            for prefix in ("%RETRY%", "%DLQ%") if how == "mqadmin" else ():
                await self._call(RequestCode.DELETE_TOPIC_IN_BROKER, topic=prefix + group)
            if not self.is_work_queue:  # a held topic's retries belong to their group
                self.given_up |= self.received[group]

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

    async def pull_by_hand(self, group, tags, queue_id, count):
        consumer, queue = self.mq.pull_consumer(group), quorate.MessageQueue("jobs", "broker-a", queue_id)
        with self._reading(tags), suppress(quorate.QuorateError):
            result = await consumer.pull(queue, await consumer.query(queue), filter=FILTERS[tags], max_messages=count)
            self.acknowledged |= {bytes(each.body).decode() for each in result.messages}
            await consumer.commit(queue, result.next_offset)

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

    async def restart(self):
        cluster = self.clusters["broker-a"]
        await cluster.kill(leader := await cluster.leader())
        await cluster.start(leader)
        node = cluster.nodes[await cluster.leader()]
        await node.registration.routed.wait()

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
        for group in {"all": [*groups, "new"], "new": ["new"], "old": ["g", "new"]}[who]:
            self.nursery.start_soon(self.consume, group, kind, "abc", ["ack"] * 1_000, DRAIN_S)
            await trio.sleep(0.5)
        for _ in range(0, DRAIN_S, 3):
            missing = self.sent - self.acknowledged - self.given_up - self.counted - await self._dead_letters()
            if not missing:
                return None
            await trio.sleep(3)
        return f"{sorted(missing)} are missing"

    async def _dead_letters(self):
        found = set()
        for group in GROUPS:
            if any(state.queues.queues_of("%DLQ%" + group) for state in (await self._states()).values()):
                found |= {each.body.decode() for each in await self.admin.dead_letters(group, unsent=True)}
        return found


async def problem_of(folder, nodes, is_shared, steps):
    with tempfile.TemporaryDirectory(dir=folder) as own, pytest.MonkeyPatch.context() as patch:
        async with whole_cluster(Path(own), nodes) as (mq, namesrv, cluster), AsyncExitStack() as stack:
            clusters = {"broker-a": cluster}
            if is_shared:
                clusters["broker-b"] = await stack.enter_async_context(second_raft_group(Path(own), namesrv))
            nursery = await stack.enter_async_context(trio.open_nursery())
            await declare(mq, 0, WORK, queues=2)
            model = Model(mq, namesrv, clusters, nursery)
            model.watch_counts(patch)
            for step in steps[:-1]:
                await model.step(*step)
            problem = await model.drain(*steps[-1][1:])
            nursery.cancel_scope.cancel()
    return problem


@pytest.mark.parametrize("seed", SEEDS)
async def test_each_task_is_accounted_for_after_random_steps(tmp_path, seed):
    steps, layout = draw(seed), LAYOUTS[seed % len(LAYOUTS)]
    if problem := await problem_of(tmp_path, *layout, steps):
        for index in reversed(range(len(steps) - 1)):
            if found := await problem_of(tmp_path, *layout, fewer := steps[:index] + steps[index + 1 :]):
                steps, problem = fewer, found
        pytest.fail(f"{problem} after {steps}", pytrace=False)
