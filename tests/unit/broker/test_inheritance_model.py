"""A held topic loses nothing in a Raft group that gains it implicitly, nor when either Raft group is drained.

Each task ends acknowledged, dead, counted as skipped or explicitly given up. Each subscriber also finishes every task
that was waiting when it subscribed or came later, unless it has skipped that task itself. No limit excuses a loss.
"""

import random
from collections import defaultdict
from contextlib import suppress

import pytest
import trio

import quorate
from broker.cluster.subscriptions import POLL_S
from quorate._admin.drain import DrainAdmin
from quorate.remoting.codes import RequestCode
from tests.support.broker.node_rig import send_ext
from tests.support.broker.processor_rig import heartbeat
from tests.support.broker.task_model import GROUPS, KINDS, Model, check, seeds
from tests.support.broker.trims import SHORT
from tests.support.client.drains import release
from tests.support.client.jobs import HELD, WORK

GAINS = {
    "outage": [("stop", "a")],
    "partition": [("partition", "b")],
    "updateTopic in a partition": [("partition", "b"), ("update_topic",)],
    "updateTopic": [("update_topic",)],
    "updateTopic in an outage": [("stop", "a"), ("update_topic",)],
    "deletion": [("update_topic",), ("wait", 34), ("delete_topic",)],
}
"""The steps after which a send to broker-b finds the topic without a hold, or creates it."""


def draw(seed):
    """Return steps of `HeirModel`: those before the hold can be inherited, those after it, and often a drain."""
    rng = random.Random(seed)
    pick, groups = rng.choice, rng.choice(["g", "gh", "gh"])
    filters = pick([["abc"], ["abc", "a"], ["a", "b"], ["abc", "a", "b", "c"]])
    outcomes = pick([["ack"], ["ack", "nak"], ["ack", "ack", "nak", "nak", "reject", "keep"]])
    arguments = {
        "send": lambda: ["".join(rng.choices("abc", k=rng.randint(1, 3))), pick("bbba")],
        "consume": lambda: [pick(groups), pick([*KINDS, "pop"]), pick(filters), rng.choices(outcomes, k=4)],
        "pull_by_hand": lambda: [pick(groups), pick(filters), 0, pick([1, 32]), pick("bba")],
        "abandon": lambda: [pick(groups), 2, pick([100, 15_000])],
        "heartbeat": lambda: [pick(GROUPS), pick("bba")],
        "subscribe": lambda: [pick(GROUPS)],
        "reset": lambda: [pick(groups), pick(["earliest", "latest", "latest"])],
        "clone": lambda: [pick(groups), pick(GROUPS), pick([False, True])],
        "delete": lambda: [pick(groups), pick(["clean", "keep"])],
        "resend": lambda: [pick(groups)],
        "change_limit": lambda: [pick("bba"), pick(["max.message.bytes", "reserve.bytes"]), pick([False, True])],
        "delete_topic": list,
        "press": list,
        "restart": lambda: [pick("bba")],
        "stop": lambda: [pick("ab")],
        "partition": lambda: [pick(["a", "b", "ab"])],
        "recover": list,
        "wait": lambda: [pick([1, 11, 40])],
    }
    names = ["send", "consume", "consume", "press", *rng.sample([*arguments], 5)]

    def steps_of(names, most):
        return [(name, *arguments[name]()) for name in rng.choices(names, k=rng.randint(1, most))]

    steps = [*(("subscribe", each) for each in groups if rng.random() < 0.8), ("wait", 11)]
    steps += [*pick([*GAINS.values(), GAINS["outage"]]), ("send", "ab", "b"), *steps_of(names, 6)]
    steps += [("recover",)] * pick([0, 1]) + steps_of(names, 3)
    if seed % 2:
        emptying = ["consume", "consume", "delete", "resend"]
        steps += [("begin_drain", pick("ab")), *steps_of(emptying, 4), ("wait", 40), *steps_of([*emptying, *names], 4)]
    return [*steps, ("drain", pick(["pull", "pop"]))]


class HeirModel(Model):
    """Declares the topic only in broker-a. Any step may fail, because either Raft group may be down."""

    async def begin(self):
        self.drains = DrainAdmin(self.mq._instance)
        self.draining = self.removed = None
        self.origins = {}
        """By task, the last letter of the Raft group that has stored it."""
        self.waiting = set()
        """The tasks that no consumer has come near yet, which a new subscriber is therefore owed."""
        self.owed = {}
        """By subscriber, the tasks that it has yet to finish."""
        self.known_in = defaultdict(set)
        self.failed = defaultdict(set)
        self.is_work_queue = self.attributes is WORK
        await self.admin.create_topic("jobs", queues=1, attributes=self.attributes, raft_groups=["broker-a"])

    async def step(self, name, *arguments):
        with suppress(quorate.QuorateError):
            await super().step(name, *arguments)
        if self.draining and len(self._up()) == 2:
            with suppress(quorate.RequestRefused):  # the other Raft group may be cut off
                await self._remove_if_drained()

    async def update_topic(self):
        fields = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
        await self._call(RequestCode.UPDATE_AND_CREATE_TOPIC, "b", **fields)

    async def delete_topic(self):
        """Delete the topic in broker-b, with its tasks and the subscriptions made only there. Dead letters stay."""
        if self.removed or not self._up("b"):
            return
        gone = {task for task, where in self.origins.items() if where == "b"}
        self.given_up |= gone - await self._dead_letters()
        await self._call(RequestCode.DELETE_TOPIC_IN_BROKER, "b", topic="jobs")
        self.owed = {group: tasks - gone for group, tasks in self.owed.items() if "a" in self.known_in[group]}
        self.waiting -= gone
        for places in self.known_in.values():
            places.discard("b")

    async def change_limit(self, where, name, is_removed):
        for value in [999, None][: 1 + is_removed] if self._up(where) else ():
            await self.admin.create_topic("jobs", attributes={name: value}, raft_groups=[f"broker-{where}"])

    async def send(self, tags, where):
        for cluster in self._up(where).values():
            for tag in tags:
                task = f"{tag}{len(self.sent)}"
                fields = send_ext(topic="jobs") | {"d": 1, "i": f"TAGS\x01{tag}\x02kind\x01{tag}\x02"}
                await self.admin.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, fields, task.encode())
                self.origins[task] = where
                for tasks in (self.sent, self.waiting, *self.owed.values()):
                    tasks.add(task)

    async def _having_topic(self, where):
        return {name[-1] for name, state in (await self._states(where)).items() if state.topics.get("jobs")}

    def _note_subscriber(self, group, places):
        if places:
            self.known_in[group] |= places
            self.owed.setdefault(group, set()).update(task for task in self.waiting if self.origins[task] in places)

    async def subscribe(self, group):
        places = await self._having_topic("ab")
        await self.create(group, True, 1)
        self._note_subscriber(group, places)

    async def heartbeat(self, group, where):
        """Join as a member that leaves before it has read or committed anything."""
        places, cluster = await self._having_topic(where), self.clusters[f"broker-{where}"]
        if places:
            async with quorate.connect(self.namesrv, env=cluster.env) as mq:
                body = heartbeat(group).replace(b'"T"', b'"jobs"')
                await mq.admin.call(cluster.address("n0"), RequestCode.HEART_BEAT, {}, body)
                await trio.sleep(1)  # the response does not wait for the commit
            self._note_subscriber(group, places)

    def _note_reader(self, group, tags):
        """Note that a group may pass any task so far, and skips those without one of the `tags`."""
        self.waiting.clear()
        if group in self.owed:
            self.owed[group] = {task for task in self.owed[group] if task[0] in tags}

    def _note_delivery(self, group, task, outcome):
        super()._note_delivery(group, task, outcome)
        if outcome == "ack":
            self.owed.get(group, set()).discard(task)
        else:
            self.failed[group].add(task)

    async def consume(self, group, kind, tags, *rest):
        self._note_reader(group, tags)
        await super().consume(group, kind, tags, *rest)

    async def pull_by_hand(self, group, tags, *rest):
        self._note_reader(group, tags)
        await super().pull_by_hand(group, tags, *rest)

    async def abandon(self, group, *rest):
        self._note_reader(group, "abc")
        self.failed[group] |= self.sent
        if await self._having_topic("a"):
            await super().abandon(group, *rest)

    async def reset(self, group, to):
        self._note_reader(group, "" if to == "latest" else "abc")
        await super().reset(group, to)

    async def clone(self, source, destination, has_topic):
        self._note_reader(destination, "")
        await super().clone(source, destination, has_topic)

    async def delete(self, group, how):
        await self.admin.delete_group(group, clean_offsets=how == "clean")
        self.owed.pop(group, None)
        self.known_in.pop(group, None)
        if not self.is_work_queue:  # its retries go with it, and the other subscribers have their own deliveries
            self.given_up |= self.failed.pop(group, set())

    async def restart(self, where):
        if self._up(where):
            await super().restart(where)

    async def stop(self, where):
        if len(self._up()) == 2:
            await super().stop(where)
            await trio.sleep(5)

    async def recover(self):
        await self.partition("")
        for where in "ab":
            if not self._up(where) and where != self.removed:
                await self.resume(where)

    async def begin_drain(self, where):
        for each in "ab":
            if not self._up(each):
                await self.resume(each)
        if (await self.drains.change(f"broker-{where}", True, may_reorder=True)).status.draining:
            self.draining = where

    async def _remove_if_drained(self):
        name = f"broker-{self.draining}"
        report = await self.drains.report(name)
        if report.is_finished and not report.remaining and not report.strands_producers:
            await release(self.drains, name)
            with suppress(quorate.RequestRefused):
                await self.send("a", self.draining)  # as a producer that names its queue
            await self.stop(self.draining)
            self.removed, self.draining = self.draining, None

    def _missing(self, dead):
        owed = {f"{task} for {group}" for group, tasks in self.owed.items() for task in tasks - dead}
        return (super()._missing(dead) - self.skipped) | owed

    async def drain(self, kind):
        await self.recover()
        await trio.sleep(3 * POLL_S)
        await self.press()
        groups = {each.group for each in await self.admin.groups()} & {*GROUPS}
        return await self._finish([*sorted(groups | self.owed.keys()), "new"], kind)


class HeldHeirModel(HeirModel):
    attributes = HELD


@pytest.mark.parametrize("seed", seeds(200, 1, 4, 14))
async def test_each_task_is_accounted_for_when_a_raft_group_gains_its_topic_or_is_drained(tmp_path, seed):
    await check(tmp_path, draw(seed), 1, True, HeirModel if seed % 3 else HeldHeirModel, group=SHORT)
