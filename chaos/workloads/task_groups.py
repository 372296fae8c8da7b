"""The consumer groups of the work queue in the `retention` workload, and what an operator does to them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Final, Literal

import trio
from attrs import evolve

from chaos.history import Deployed, Discarded
from chaos.workloads.mixed import until_done
from chaos.workloads.mixed_members import Group, Kind, Member
from chaos.workloads.workload import WorkloadContext
from quorate.admin import Admin
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, RequestCode

TASKS: Final = "chores"
TAGS: Final = ("mail", "video")
RENAMED: Final = "-new"
GROUPS: Final = tuple(name + suffix for name in TAGS for suffix in ("", RENAMED))
ATTRIBUTES: Final = {"work.queue": "true"}
FILTERS: Final = "filters"
FEATURES: Final = {
    FILTERS: 0.2,  # each tag has its own group, and the second starts late
    "failures": 0.4,
    "no retry queues": 0.2,
    "rename": 0.3,  # a new group starts, and then the old one is deleted
    "replace": 0.15,  # the same in the opposite order
    "more queues": 0.25,  # while the group has no member
    "rewind": 0.2,
    "skip": 0.08,  # a reset to the end
    "purge tasks": 0.08,
}
"""The things that may happen in a run, each with its probability."""
CLONE: Final = "clone"
"""The group is replaced while an idle one has offsets that were cloned from it."""
MQADMIN: Final = "mqadmin"
"""Groups are cloned and deleted with mqadmin's requests, and added queues open for writing first."""
DEPLOY: Final = "deploy"
"""The group changes its filter, and members with the old and the new one overlap."""
COMPETING_POPS: Final = "competing pops"
"""In that deployment, the members pop, and the new filter is wider. It is never chosen at random."""
SPECIAL_FEATURES: Final = (DEPLOY, CLONE, MQADMIN, COMPETING_POPS)
_EITHER: Final = " || ".join(TAGS)
DEPLOYMENTS: Final = ((TAGS[0], _EITHER), (TAGS[0], ""), (TAGS[0], TAGS[1]), (_EITHER, TAGS[1]))
"""Pairs of an old and a new filter."""
KINDS: Final[tuple[Kind, ...]] = ("pull", "pop")
STEP_S: Final = 4.0
"""The longest pause between two of the operator's steps."""


class TaskGroups:
    """Consumes the tasks with one tag, or all tasks, through one consumer group after another."""

    def __init__(self, context: WorkloadContext, admin: Admin, tag: str, is_busy: Callable[[], bool]) -> None:
        self._context = context
        self._admin = admin
        self._tag = tag
        self._is_busy = is_busy
        self._features = context.policies.features
        self._rng = context.rng(f"tasks/{tag}")
        self._numbers = count()

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Consume until cancelled. The task counts as started once the operator has finished."""
        if self._tag == TAGS[1]:
            await self._pause(3 * STEP_S)
        async with trio.open_nursery() as self._nursery:
            self._group = await self._create(self._tag or TAGS[0])
            self._leave = await self._deploy() if DEPLOY in self._features else self._join()
            steps: dict[str, Callable[[], Awaitable[None]]] = {
                "rename" if "rename" in self._features else "replace": self._rename,
                "more queues": self._add_queues,
                "rewind": lambda: self._reset("earliest"),
                "skip": partial(self._discard, lambda: self._reset("latest")),
                "purge tasks": partial(self._discard, self._purge),
            }
            if CLONE in self._features:
                steps = {name: step for name, step in steps.items() if step != self._rename} | {CLONE: self._clone}
            chosen = [step for name, step in steps.items() if name in self._features]
            for step in self._rng.sample(chosen, len(chosen)):
                await self._pause(2 * STEP_S)
                await step()
            task_status.started()

    async def _pause(self, seconds: float = STEP_S) -> None:
        await self._context.clock.sleep(self._rng.uniform(0, seconds))

    async def _create(self, name: str) -> Group:
        rng, features = self._rng, self._features
        group = Group(
            name=name,
            topic=TASKS,
            tag=self._tag,
            is_busy=self._is_busy,
            failure_share=0.2 if "failures" in features else 0.0,
            work_s=rng.choice((0.0, 0.0, 0.1)),
            retries=rng.randint(1, 2),
            is_ordered=False,
        )
        create = partial(self._admin.create_group, name, max_reconsume_times=group.retries)
        retry_queues = 0 if "no retry queues" in features else 1
        topics = [TASKS] if rng.random() < 0.5 else None
        await until_done(self._context, partial(create, retry_queues=retry_queues, topics=topics))
        return group

    def _join(self) -> trio.Event:
        """Start a member of the current group, and return the event that makes it leave."""
        return self._start(self._group, f"{self._group.name}-{next(self._numbers)}", self._rng.choice(KINDS))

    def _start(self, group: Group, name: str, kind: Kind) -> trio.Event:
        member = Member(self._context, group, name)
        self._nursery.start_soon(partial(member.run, kind, leave := trio.Event(), crashes=False))
        return leave

    async def _deploy(self) -> trio.Event:
        """Replace a member by one with another filter, and return the event that makes the new one leave."""
        history, kind = self._context.history, self._rng.choice(KINDS)
        # A later group has no filter, and so takes the tasks that wait for this group's successor.
        former, self._group.tag = self._rng.choice(DEPLOYMENTS)
        if COMPETING_POPS in self._features:
            kind, former, self._group.tag = "pop", TAGS[0], _EITHER
        self._group.is_ordered = kind == "pop" and self._context.rng("tasks/ordered").random() < 0.5
        tags = tuple(tag for tag in TAGS if tag in (self._group.tag or _EITHER))
        old = self._start(evolve(self._group, tag=former), "former", kind)
        await self._context.clock.sleep(self._rng.uniform(STEP_S / 2, STEP_S))
        history.add(Deployed(history.now(), "deployed", tags))
        new = self._start(self._group, "deployed", kind)
        await self._pause(3 * STEP_S)
        old.set()
        return new

    async def _rename(self) -> None:
        old, leave = self._group.name, self._leave

        async def start() -> None:
            self._group = await self._create(old + RENAMED)
            self._leave = self._join()

        async def delete() -> None:
            leave.set()
            await self._pause()
            await self._delete(old)

        first, second = (start, delete) if "rename" in self._features else (delete, start)
        if self._rng.random() < 0.5:  # its retries then remain until it is deleted
            leave.set()
        await first()
        await self._pause()
        await second()

    async def _call(self, code: RequestCode, **fields: object) -> None:
        await until_done(self._context, partial(self._admin._on_each_group, code, fields))

    async def _delete(self, group: str) -> None:
        await until_done(self._context, partial(self._admin.delete_group, group))
        for prefix in (RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX) if MQADMIN in self._features else ():
            await self._call(RequestCode.DELETE_TOPIC_IN_BROKER, topic=prefix + group)

    async def _clone(self) -> None:
        old, copy = self._group.name, f"{self._group.name}-copy"
        self._leave.set()
        for name in (old, copy):
            await until_done(self._context, partial(self._admin.create_group, name, topics=[TASKS]))
        await self._pause()
        if MQADMIN in self._features:  # it commits the ends of the queues
            stats = await until_done(self._context, partial(self._admin.topic_stats, TASKS))
            for queue, row in stats.offset_table.items():
                fields = {"queueId": queue.queue_id, "commitOffset": row.max_offset}
                await self._call(RequestCode.UPDATE_CONSUMER_OFFSET, consumerGroup=copy, topic=TASKS, **fields)
        else:
            await self._call(RequestCode.CLONE_GROUP_OFFSET, srcGroup=old, destGroup=copy, topic=TASKS)
        await self._delete(old)
        await self._pause()
        self._group = await self._create(old + RENAMED)
        self._leave = self._join()
        await self._delete(copy)

    async def _add_queues(self) -> None:
        self._leave.set()
        if MQADMIN in self._features:
            await until_done(self._context, partial(self._admin.create_topic, TASKS, write_queues=4))
        await self._pause()
        await until_done(self._context, partial(self._admin.create_topic, TASKS, queues=4))
        await self._pause()
        self._leave = self._join()

    async def _reset(self, to: Literal["earliest", "latest"]) -> None:
        await until_done(self._context, partial(self._admin.reset_offsets, self._group.name, TASKS, to))

    async def _purge(self) -> None:
        await until_done(self._context, partial(self._admin.purge_topic, TASKS))

    async def _discard(self, request: Callable[[], Awaitable[None]]) -> None:
        await request()
        self._context.history.add(Discarded(self._context.history.now(), "operator"))
