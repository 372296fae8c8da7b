"""Lists the public Python API, which docs/reference/python-api.md shows and tests/formats records for each release."""

from __future__ import annotations

import inspect
from pkgutil import resolve_name
from typing import Any

import quorate
from tests.support.client.public_classes import BEHIND

CLIENT = [f"quorate.{name}" for name in quorate.__all__]
ADMIN_PARTS = {"quorate._admin.raft.RaftAdmin": "Admin.raft", "quorate._admin.access.AccessAdmin": "Admin.access"}
"""Classes that programs reach only through an attribute."""
SECTIONS = {
    heading: [name if name.startswith(("chaos.", "dledger.")) else f"quorate.{name}" for name in names.split()]
    for heading, names in {
        "The client": "connect Client PendingReceipt TransactionProducer Transaction by_key",
        "Receiving": "Inbox ReceivedMessage Sql",
        "Reading queues directly": "PullConsumer PullResult",
        "Administration": "Admin _admin.raft.RaftAdmin _admin.access.AccessAdmin",
        "Hooks": "Hooks hooks.Sending hooks.Handling telemetry.OpenTelemetryHooks telemetry.context_of",
        "Test fixtures": """
            testing.quorate_cluster testing.Cluster testing.quorate_topic
            testing_chaos.quorate_memory_cluster chaos.sim.full.memory_cluster.MemoryCluster
            testing_chaos.quorate_own_cluster cluster.own_cluster.OwnCluster
            testing_chaos.quorate_simulation chaos.sim.full.user_program.SimulatedCluster""",
        "The replicated log": """
            dledger.group.RaftGroup dledger.config.GroupConfig runtime.real.real_env runtime.logs.get_logger
            dledger.group.StateMachine dledger.group.EntryView
            dledger.group.AddLearner dledger.group.Promote dledger.group.Remove
            dledger.errors.LedgerError dledger.errors.NotLeader dledger.errors.Overloaded dledger.errors.TooLarge""",
    }.items()
}
"""The dotted names under each heading of the page. The rest of `CLIENT` are values and errors."""
_IN_SECTIONS = {name for names in SECTIONS.values() for name in names}
ERRORS = [name for name in CLIENT if name not in _IN_SECTIONS and issubclass(resolve_name(name), Exception)]
VALUES = [name for name in CLIENT if name not in _IN_SECTIONS and name not in ERRORS]
PUBLIC = sorted({*CLIENT, *_IN_SECTIONS})
CONSTRUCTED = {
    *("Admin", "Credentials", "Message", "MessageQueue", "OpenTelemetryHooks", "PullConsumer", "Sql"),
    *("GroupConfig", "RaftGroup", "AddLearner", "Promote", "Remove"),
}
"""The classes that programs construct. They only receive instances of the others."""
ONLY = {
    "RaftGroup": {
        *("run", "stop_gracefully", "propose", "read", "read_cold", "read_index", "save_checkpoint", "trim_to"),
        *("send_app", "transfer_and_wait", "change_members", "accept_loss", "statistics"),
        *("role", "term", "leader_id", "is_ready_leader", "members", "first_position", "committed_position"),
    },
    "GroupConfig": set(),
    "OpenTelemetryHooks": set(),
    "MemoryCluster": {"kill", "namesrv", "skip", "skip_async"},
    "SimulatedCluster": {"heal", "namesrv"},
}
"""The public members of classes that have others for Quorate's own use."""


def members_of(name: str) -> dict[str, Any]:
    """Return the public methods, properties and fields of the class with this dotted name."""
    owner = resolve_name(name)
    if not inspect.isclass(owner):
        return {}
    ours = [base for base in reversed(owner.__mro__) if base.__module__.startswith(("quorate", "dledger", "chaos"))]
    return {
        key: value
        for base in ours
        for key, value in vars(base).items()
        if not key.startswith("_")
        and key not in BEHIND.get(owner.__name__, ())
        and key in ONLY.get(owner.__name__, [key])
    }
