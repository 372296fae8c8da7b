"""Whatever users and operators do to a held topic, each task is acknowledged, dead, counted or explicitly given up.

Each seed draws a sequence of steps. A failure prints the shortest part of it that still fails.
"""

import json
import random
from contextlib import suppress
from itertools import product

import pytest
import trio

import quorate
from broker.cluster.subscriptions import JUST_DELETED_S, POLL_S
from broker.retention.expired import SCAN_INTERVAL_S
from broker.storage.records import decode_record
from quorate.remoting.codes import RequestCode
from tests.support.broker.node_rig import send_ext
from tests.support.broker.task_model import FILTERS, GROUPS, KINDS, Model, check, seeds, task_at
from tests.support.broker.trims import SHORT
from tests.support.client.jobs import (
    DISCARDING,
    HELD,
    finish_all,
    send_retry,
)
from tests.support.env import wait_until

LAYOUTS = [(1, False), (1, False), (1, True), (3, False)]
"""The number of nodes, and whether a second Raft group shares the queue."""
ATTRIBUTES = {
    "work": "+work.queue=true",
    "held": "+work.queue=false,+hold.unread=true",
    "ordinary": "+work.queue=false,+hold.unread=false",
}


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
    if LAYOUTS[seed % len(LAYOUTS)][0] > 1:
        steps.insert(0, ("repeat_purged",))
        steps.append(("fail_during", [*DISCARDING][seed % len(DISCARDING)]))
    steps += [*steps_of(names, rng.randint(10, 30)), ("wait", pick([0, 21]))]
    return [*steps, ("drain", pick([*KINDS]), pick(["all", "new", "old"]))]


def draw_uneven(seed):
    """Return steps of `UnevenModel`. Most seeds leave the work queue alone in one Raft group, so that it holds."""
    rng = random.Random(seed)
    pick, groups = rng.choice, rng.choice(["g", "g", "gh"])
    anywhere = ["a", "b", "ab"]
    changing = pick([["a"], ["b"], ["b"], [*anywhere, "a", "b"]])
    arguments = {
        "send": lambda: [pick(anywhere)],
        "fail": lambda: [pick(groups), pick("ab"), pick([1, 1, 4]), pick([0, 3, 5])],
        "consume": lambda: [
            pick(groups),
            pick(["pull", "pop"]),
            "abc",
            rng.choices(["nak", "reject", "keep", "ack"], [4, 2, 2, 1], k=3),
        ],
        "change_topic": lambda: [pick(changing), pick([*ATTRIBUTES, "deleted", "deleted"])],
        "create_in": lambda: [pick(anywhere), pick(groups), pick(["jobs", "jobs", "mails"])],
        "delete_in": lambda: [pick(anywhere), pick(groups), pick(["clean", "keep", "mqadmin"])],
        "resend": lambda: [pick(groups)],
        "partition": lambda: [pick([*anywhere, ""])],
        "outage": lambda: [pick("ab"), (name := pick(["press", "wait", "change_topic"]), *arguments[name]())],
        "restart": lambda: [pick("ab")],
        "press": list,
        "wait": lambda: [pick([1, 11, 75])],
    }
    names = ["send", "fail", "fail", "consume", "change_topic", "delete_in", *rng.choices([*arguments], k=7)]
    names = ["change_topic", "create_in", "send", *rng.choices(names, k=rng.randint(6, 18)), "wait", "press"]
    if seed % 4 == 2:  # tasks fail before the first change, which no poll may then make up for
        names[:0] = ["send", "consume", "partition"]
    if seed % 5 == 1:  # a retry waits in a queue that is closed before the group has read any
        arguments["strand"] = lambda: [pick(groups), pick("ab")]
        names[:0] = ["send", "strand"]
    return [*((name, *arguments[name]()) for name in names), ("drain", pick(["pull", "pop"]), "all")]


def draw_held(seed):
    """Return steps of `HeldModel`. No group skips a message, because that would finish it in a held topic."""
    rng = random.Random(seed)
    pick, groups = rng.choice, rng.choice(["g", "gh", "gh"])
    outcomes = ["ack", "nak", "reject", "keep"]
    arguments = {
        "send": lambda: ["a" * rng.randint(1, 3)],
        "consume": lambda: [pick(groups), pick([*KINDS, "pop"]), "abc", rng.choices(outcomes, [2, 5, 1, 1], k=3)],
        "abandon": lambda: [pick(groups), rng.randint(1, 3), pick([100, 30_000])],
        "limit": list,
        "delete": lambda: ["".join(rng.choices(groups, k=pick([1, 1, 2]))), pick(["clean", "keep", "mqadmin"])],
        "create": lambda: [pick(groups), pick([True, True, False]), 1],
        "resend": lambda: [pick(groups)],
        "restart": list,
        "wait": lambda: [pick([1, 11])],
    }
    names = ["send", "consume", "abandon", "limit", "delete", *rng.choices([*arguments], k=4)]
    steps = [(name, *arguments[name]()) for name in ["send", *rng.choices(names, k=rng.randint(6, 16)), "limit"]]
    return [*steps, ("drain", pick(["pull", "pop"]), pick(["all", "new", "old"]))]


class HeldModel(Model):
    """Reads a topic that is never a work queue, so that only a limit hides the originals of its retries."""

    attributes = HELD

    async def limit(self):
        await self.admin.create_topic("jobs", attributes={"reserve.bytes": 1})
        await trio.sleep(2 * SCAN_INTERVAL_S)
        await self.admin.create_topic("jobs", attributes={"reserve.bytes": 1 << 30})

    async def delete(self, groups, how):
        if how == "mqadmin":  # it deletes the dead letters too
            self.given_up |= await self._dead_letters()
        (state,) = (await self._states()).values()
        if len({*state.holds.subscribers("jobs")}) > 1:  # the others are owed only what is still visible
            queues = [(at, range(*state.queues.offsets_of("jobs", at))) for at in state.queues.queues_of("jobs")]
            self.given_up |= self.sent - {await task_at(state, at, each) for at, offsets in queues for each in offsets}
        await super().delete(groups, how)


class UnevenModel(Model):
    """Changes the queue and its groups in either of two Raft groups, and sends failed tasks to either."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.holding = set(self.clusters)
        self.copied = set()
        """The tasks that a plain send has stored again, and that therefore no longer depend on their queue."""
        self.dead = set()

    async def consume(self, *reader):
        await super().consume(*reader)
        self.dead |= await self._dead_letters()

    async def resend(self, group):
        self.dead.clear()
        await super().resend(group)

    async def send(self, where):
        for (name, state), _ in product((await self._states(where)).items(), range(3)):
            if state.holds.is_work_queue("jobs"):
                task = f"{name[-1]}{len(self.sent)}"
                await self.admin.call(
                    self.clusters[name].address("n0"),
                    RequestCode.SEND_MESSAGE_V2,
                    send_ext(0, task, "jobs"),
                    task.encode(),
                )
                self.sent.add(task)

    async def fail(self, group, where, attempts, level, queue_id=0):
        """Pull a task from each Raft group, and return it with a plain send to one of them."""
        consumer = self.mq.pull_consumer(group)
        for name, state in (await self._states()).items():
            if not state.holds.is_work_queue("jobs"):
                continue
            with suppress(quorate.QuorateError):
                queue = quorate.MessageQueue("jobs", name, 0)
                result = await consumer.pull(queue, await consumer.query(queue) or 0, max_messages=1)
                for each in result.messages:
                    cluster = self.clusters[f"broker-{where}"]
                    await send_retry(self.mq, cluster, attempts, level, group, bytes(each.body), queue_id=queue_id)
                    await consumer.commit(queue, result.next_offset)
                    self.copied.add(bytes(each.body).decode())

    async def strand(self, group, where):
        """Fail tasks into a second retry queue, and keep that closed while retention runs."""

        async def resize(count):
            fields = {"topic": "%RETRY%" + group, "readQueueNums": count, "writeQueueNums": count, "perm": 6}
            await self._call(RequestCode.UPDATE_AND_CREATE_TOPIC, where, **fields)

        await self.create(group, True, 1)
        await resize(2)
        await self.fail(group, where, 1, 0, queue_id=1)
        await resize(1)
        await self.wait(31)
        await self.press()
        await resize(2)

    async def _in_queue(self, state, *topics):
        found = set()
        for topic, queue_id in product(topics, range(2)):
            for offset in range(state.queues.max_offset(topic, queue_id)):
                if data := await state.reader.read_queued(state.queues, topic, queue_id, offset):
                    record = decode_record(data)
                    found |= {bytes(record.body).decode()} - (set() if record.reconsume_times else self.copied)
        return found

    async def change_topic(self, where, kind):
        """Where the work queue ends, what is in it is given up. Its copies are given up only with the last hold."""
        for name, state in (await self._states(where)).items():
            if kind != "work":
                of_pops = [f"%RETRY%{group}+jobs" for group in GROUPS if kind == "deleted"]
                self.given_up |= await self._in_queue(state, "jobs", *of_pops) - self.dead
            if kind == "held":  # the retries of its own messages now belong to their group
                self.given_up |= {task for task in self.sent - self.copied if task[0] == name[-1]}
            if kind == "deleted":
                await self._call(RequestCode.DELETE_TOPIC_IN_BROKER, name[-1], topic="jobs")
            else:
                await self._put_topic(name[-1], "jobs", kind)
            self.holding = self.holding | {name} if kind in ("work", "held") else self.holding - {name}
            if not self.holding:
                self.given_up |= self.sent

    async def _put_topic(self, where, topic, kind):
        fields = {"topic": topic, "readQueueNums": 2, "writeQueueNums": 2, "perm": 6, "attributes": ATTRIBUTES[kind]}
        await self._call(RequestCode.UPDATE_AND_CREATE_TOPIC, where, **fields)

    async def create_in(self, where, group, topic):
        if topic != "jobs":
            await self._put_topic(where, topic, "work")
        await self._call(
            RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, where, json.dumps({"groupName": group}).encode()
        )
        await self._call(RequestCode.SUBSCRIBE_GROUP, where, consumerGroup=group, topic=topic)

    async def delete_in(self, where, group, how):
        fields = {"groupName": group, "cleanOffset": how == "clean"}
        for cluster in self._up(where).values():  # like mqadmin, this deletes no topic after a refusal
            await self.admin.call(cluster.address("n0"), RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)
        for prefix in ("%RETRY%", "%DLQ%") if how == "mqadmin" else ():
            await self._call(RequestCode.DELETE_TOPIC_IN_BROKER, where, topic=prefix + group)

    async def outage(self, where, step):
        await self.stop(where)
        await self.step(*step)
        await self.resume(where)

    async def drain(self, kind, who):
        await self.partition("")
        await self.change_topic("ab", "work")
        for group in "gh":  # retries away from their queue wait for a group of the same name
            await self.create(group, True, 1)
        return await super().drain(kind, who)


class LateModel(UnevenModel):
    """Subscribes groups in one of two Raft groups. Each is owed every later message of both, whatever the limits."""

    attributes = HELD

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.earlier = {}
        """By subscriber, the messages that it has received, or that are older than its subscription."""

    send, limit = Model.send, HeldModel.limit

    async def subscribe(self, group, where):
        await self.create_in(where, group, "jobs")
        self.earlier.setdefault(group, set(self.sent))

    async def finish(self, group):
        bodies = await finish_all(self.mq, group)
        self.earlier.setdefault(group, set(self.sent)).update(each.decode() for each in bodies)

    async def declare(self, group):
        await self.create(group, True, 1)
        self.earlier.setdefault(group, set(self.sent))

    async def drop(self, group):
        await self.admin.delete_group(group)
        self.earlier.pop(group, None)

    async def close(self):
        await self.admin.create_topic("jobs", write_queues=1)
        await trio.sleep(40)
        await self.admin.create_topic("jobs", read_queues=1)

    async def drain(self):
        await self.partition("")
        await trio.sleep(JUST_DELETED_S + 3 * POLL_S)
        await self.admin.create_topic("jobs", queues=2)
        await trio.sleep(40)
        for group in list(self.earlier):
            await self.finish(group)
        missing = {group: sorted(self.sent - each) for group, each in self.earlier.items() if self.sent - each}
        return missing and f"{missing} are missing"


def draw_late(seed):
    rng = random.Random(seed)
    pick = rng.choice
    arguments = {
        "subscribe": lambda: [pick("hhi"), pick("ab")],
        "declare": lambda: [pick("hhi")],
        "drop": lambda: [pick("ggh")],
        "close": list,
        "send": lambda: ["aaa"],
        "finish": lambda: [pick("gggh")],
        "limit": list,
        "press": list,
        "partition": lambda: [pick(["a", "b", "ab", ""])],
        "restart": lambda: [pick("ab")],
        "wait": lambda: [pick([1, 4, 11])],
    }
    names = ["subscribe", "send", "finish", pick(["limit", "press", "declare", "drop", "close"])]
    for name in rng.choices([*arguments], k=rng.randint(1, 5)):
        names.insert(rng.randint(0, len(names)), name)
    steps = [("change_topic", "ab", "work")] * (seed % 2) + [("finish", "g"), ("wait", 11)]
    steps += [("declare", "h"), ("drop", "h"), ("wait", 2 * JUST_DELETED_S)] * pick([0, 0, 1])
    steps += [("partition", "ab")] * pick([0, 1, 1])
    return [*steps, *((name, *arguments[name]()) for name in names), ("drain",)]


class PurgeModel(Model):
    """Purges the queue, or deletes and recreates it. No earlier task may return, and no later one may be lost."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.removed, self.cancelled, self.resent, self.problems = set(), set(), set(), []
        self.due_at = {}

    def _note_delivery(self, group, task, outcome):
        super()._note_delivery(group, task, outcome)
        if task in self.cancelled or (group == "new" and task in self.removed - self.resent):
            self.problems.append(f"{task} has reached {group}")

    async def fail(self, group, where, delay_s):
        """Send a new task as a stock client sends a retry, which also claims the queue."""
        await self.create(group, True, 1)
        task, cluster = f"a{len(self.sent)}", self.clusters.get(f"broker-{where}", self.clusters["broker-a"])
        await send_retry(self.mq, cluster, level={0: 0, 10: 3, 60: 5}[delay_s], group=group, body=task.encode())
        self.sent.add(task)
        self.due_at[task] = trio.current_time() + delay_s

    async def resend(self, group):
        self.resent |= await self._dead_letters()
        await super().resend(group)

    async def _note_removal(self):
        self.cancelled |= {task for task, due_at in self.due_at.items() if due_at > trio.current_time() + 1}
        self.removed |= self.sent
        self.given_up |= self.sent - await self._dead_letters()

    async def purge(self):
        await self.admin.purge_topic("jobs")
        await self._note_removal()
        for state in (await self._states()).values():
            if any(topic.endswith("jobs") for _group, topic in state.tables.pop.readers()):
                self.problems.append("a purged task is in flight")

    async def recreate(self):
        await self.admin.delete_topic("jobs")
        states = (await self._states()).values()
        await wait_until(lambda: not any(each.tables.claims.committed for each in states), limit=60, every=1)
        await self._note_removal()
        await self.begin()

    async def drain(self, kind, who):
        await trio.sleep(60)  # every retry is due
        missing = await super().drain(kind, who)
        await trio.sleep(15)
        return missing or ", ".join(self.problems)


def draw_purges(seed):
    rng = random.Random(seed)
    pick, groups = rng.choice, rng.choice(["g", "g", "gh"])
    outcomes = ["ack", "nak", "reject", "keep"]
    arguments = {
        "send": lambda: ["a" * rng.randint(1, 3)],
        "fail": lambda: [pick(groups), pick("ab"), pick([0, 10, 60])],
        "consume": lambda: [pick(groups), pick(["pull", "pop"]), "abc", rng.choices(outcomes, [1, 5, 2, 1], k=3)],
        "abandon": lambda: [pick(groups), rng.randint(1, 3), pick([100, 30_000])],
        "purge": list,
        "recreate": list,
        "delete": lambda: [pick(groups), pick(["clean", "keep"])],
        "resend": lambda: [pick(groups)],
        "restart": list,
        "wait": lambda: [pick([3, 11])],
    }
    removal = pick(["purge", "recreate"])
    names = ["send", "fail", "fail", "consume", "consume", "abandon", "wait", *rng.choices([*arguments], k=4)]
    before, after = ["send", *rng.choices(names, k=rng.randint(2, 6))], rng.choices(names, k=rng.randint(3, 9))
    steps = [(name, *arguments[name]()) for name in (*before, removal, *after)]
    if seed % 5 == 0:  # a retry is not due at the removal, and the next one claims its queue
        steps[len(before) : len(before) + 1] = [("fail", "g", "a", 60), (removal,), ("fail", "g", "a", 0)]
    return [*steps, ("drain", pick(["pull", "pop"]), pick(["all", "new"]))]


@pytest.mark.parametrize("seed", seeds(200, 3, 30, 50))
async def test_no_purged_or_deleted_task_returns_and_no_other_is_lost(tmp_path, seed):
    await check(tmp_path, draw_purges(seed), *LAYOUTS[seed % len(LAYOUTS)], PurgeModel)


@pytest.mark.parametrize("seed", seeds(400, 2, 3, 45, 225))
async def test_each_task_is_accounted_for_after_random_steps(tmp_path, seed):
    await check(tmp_path, draw(seed), *LAYOUTS[seed % len(LAYOUTS)])


@pytest.mark.parametrize("seed", seeds(300, 3, 13, 34, 45))
async def test_each_task_is_accounted_for_when_two_raft_groups_differ(tmp_path, seed):
    await check(tmp_path, draw_uneven(seed), 3 if seed % 8 == 7 else 1, True, UnevenModel, group=SHORT)


@pytest.mark.parametrize("seed", seeds(200, 1, 2))
async def test_each_message_of_a_held_topic_is_accounted_for_after_random_steps(tmp_path, seed):
    await check(tmp_path, draw_held(seed), 3 if seed % 8 == 7 else 1, False, HeldModel)


@pytest.mark.parametrize("seed", seeds(100, 17, 19))
async def test_a_group_that_subscribes_in_one_raft_group_gets_the_later_messages_of_both(tmp_path, seed):
    await check(tmp_path, draw_late(seed), 1, True, LateModel, group=SHORT)
