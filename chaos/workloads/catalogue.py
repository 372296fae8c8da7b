"""Maps the name of each workload to its class and its checkers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from chaos.checkers.deadlines import Deadlines
from chaos.checkers.delivery import Delivery, PopDelivery
from chaos.checkers.due_times import DueTimesKept
from chaos.checkers.hand_overs import OneWorkerPerQueue
from chaos.checkers.handlers import Handled
from chaos.checkers.kept import Kept
from chaos.checkers.messages import PLAIN
from chaos.checkers.offsets import OffsetsKept
from chaos.checkers.pop_order import PopOrder
from chaos.checkers.pop_visibility import PopVisibility
from chaos.checkers.repeats import RepeatsExplained
from chaos.checkers.tasks import TasksAccounted
from chaos.checkers.transactions import TransactionsSettled
from chaos.checkers.verdict import Checker
from chaos.workloads import compaction, held, mixed, mixed_members, neighbour, offsets, ordered, slow_listeners
from chaos.workloads.due_times import DueTimes
from chaos.workloads.handlers import Handlers
from chaos.workloads.orders import Orders
from chaos.workloads.pop import GROUP, ORDERED_GROUP, TOPIC, Pop
from chaos.workloads.retention import Retention
from chaos.workloads.task_groups import TASKS
from chaos.workloads.transactions import Transactions
from chaos.workloads.workload import Workload

Catalogue = Mapping[str, tuple[type[Workload], tuple[Callable[[], Checker], ...]]]


def pop_checkers(topic: str, group: str, ordered_group: str) -> tuple[Callable[[], Checker], ...]:
    """Return the checkers for a topic that one consumer group pops in any order, and another in order."""
    return (
        partial(PopVisibility, group),
        partial(PopVisibility, ordered_group, is_ordered=True),
        partial(PopDelivery, group, topic),
        partial(PopDelivery, ordered_group, topic, is_ordered=True),
        partial(PopOrder, ordered_group),
    )


def workloads_with(prefix: str) -> Catalogue:
    """Return the workloads that run everywhere, with checkers for topics and groups that begin with `prefix`."""
    return {
        "orders": (Orders, PLAIN),
        "due times": (DueTimes, (DueTimesKept,)),
        "transactions": (Transactions, (TransactionsSettled,)),
        "pop": (Pop, pop_checkers(prefix + TOPIC, prefix + GROUP, prefix + ORDERED_GROUP)),
        "ordered": (ordered.Ordered, (*PLAIN, partial(OneWorkerPerQueue, prefix + ordered.GROUP))),
        "offsets": (offsets.Offsets, (*PLAIN, partial(OffsetsKept, prefix + offsets.GROUP))),
        mixed.Mixed.kind: (
            mixed.Mixed,
            tuple(
                partial(
                    Delivery, prefix + group, prefix + mixed_members.TOPIC, tag=tag, is_ordered=True, is_operated=True
                )
                for group, tag in mixed.GROUPS.items()
            ),
        ),
    }


WORKLOADS: Final = workloads_with("")
SIMULATED: Final[Catalogue] = {
    **WORKLOADS,
    held.Held.kind: (held.Held, (*(partial(Delivery, *each, is_operated=True) for each in held.GROUPS.items()), Kept)),
    compaction.Compaction.kind: (
        compaction.Compaction,
        (*(partial(Delivery, *each) for each in compaction.GROUPS.items()), partial(Kept, compaction.SHORTEN_S)),
    ),
    neighbour.Neighbour.kind: (neighbour.Neighbour, (partial(Deadlines, neighbour.TOPIC),)),
    slow_listeners.SlowListeners.kind: (
        slow_listeners.SlowListeners,
        (
            partial(Delivery, slow_listeners.GROUP, slow_listeners.TOPIC, is_ordered=True, has_policies=False),
            partial(RepeatsExplained, slow_listeners.GROUP, slow_listeners.TOPIC),
        ),
    ),
    Handlers.kind: (Handlers, (Handled,)),
    Retention.kind: (Retention, (partial(TasksAccounted, TASKS),)),
}
"""The workloads of the simulator, which include six that cannot run on real processes."""
