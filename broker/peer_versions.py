"""The first peer protocol version in which a broker supports each feature.

During a rolling upgrade, a node passes one of these to `RaftGroup.older_members`, and neither logs nor sends anything
that such a member cannot read. `dledger/transport/wire.py` has the current version. An attribute's
declaration in `quorate.remoting.attributes` carries its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from dledger.group import RaftGroup

# Release 0.2.0
GROUP_SETTINGS_SINCE: Final = 3  # storing all settings of a consumer group
POPS_SINCE: Final = 3  # the operations of the POP table
RELAYED_REPLIES_SINCE: Final = 3  # accepting replies that another member relays
TIMERS_SINCE: Final = 3  # the timer table
TRANSACTIONS_SINCE: Final = 3  # the operations of the transaction table

# Release 0.3.0
BARRIERS_SINCE: Final = 4  # echoing barriers, which confirm forwarded one-way sends
DRAIN_SINCE: Final = 4  # the `drain` operation
FENCES_SINCE: Final = 4  # recording where a topic was deleted
FORWARDED_BATCHES_SINCE: Final = 4  # serving a `Batch` of forwarded requests
FORWARDED_GRPC_SINCE: Final = 4  # serving forwarded gRPC calls
HEALTH_QUERIES_SINCE: Final = 4  # responding to HEALTH_QUERY
LEADER_CHECKS_SINCE: Final = 4  # responding to the checks of `consume/leader_checks.py`
LEASES_SINCE: Final = 4  # the table of POP leases
RETRY_LIMITS_SINCE: Final = 4  # the table of retry limits
TIMER_CLOCK_SINCE: Final = 4  # the `timer_clock` operation

# Release 0.4.0
FLOORS_SINCE: Final = 5  # the tables of floors and purges

# Release 0.5.0
OWNERS_SINCE: Final = 6  # leases with an owner, and the reports about owners
WORK_QUEUES_SINCE: Final = 6  # the tables of moves and of known subscribers

# Release 0.6.0
DEPARTURES_SINCE: Final = 7  # the table of the deleted groups of work queues
COMPACTION_SINCE: Final = 7  # the table of pins, and retained files
OWNER_USERS_SINCE: Final = 7  # the user in a lease's owner
WINDOWS_SINCE: Final = 7  # the table of windows, and queue locks with an owner

# Release 0.7.0
RAFT_GROUPS_SINCE: Final = 8  # the table of the cluster's other Raft groups
TASK_READERS_SINCE: Final = 8  # the table of which tasks each group of a work queue receives
PURGED_BEFORE_SINCE: Final = 8  # the table of the times before which topics were purged
KEEP_NEEDED_SINCE: Final = 8  # the `keep_needed` operation
UNSEEN_RESETS_SINCE: Final = 8  # the table of the offset resets that no consumer has seen
GONE_OWNERS_SINCE: Final = 8  # the mark on a queue lock whose owner has gone
LOCK_FENCES_SINCE: Final = 8  # the session and the epoch of a queue lock
GAINED_TOPICS_SINCE: Final = 8  # the tables of the topics about which the other Raft groups have yet to be asked
LATEST_STARTS_SINCE: Final = 8  # the marker rows with negative queue ids in the offset table
OPEN_STARTS_SINCE: Final = 8  # the table of the queues in which a consumer is choosing its start
PINNED_COPIES_SINCE: Final = 8  # keeping the pins of resent dead letters' copies
FORMER_OFFSETS_SINCE: Final = 8  # the `offsets_former` operation
POSTPONED_DECISIONS_SINCE: Final = 8  # the `half_postponed` operation
RECALL_TOKENS_SINCE: Final = 8  # the property that tells apart timer messages with the same id and due time
POP_USERS_SINCE: Final = 8  # the table of each popping group's user
WITHHELD_SINCE: Final = 8  # the `pop_lease_withheld` operation
REQUESTER_USERS_SINCE: Final = 8  # the user in REPLY_TO_CLIENT, and in the report about a relayed reply


def upgrade_problem(raft: RaftGroup, version: int, action: str) -> str | None:
    """Return an error message if a member is too old to do `action`, which needs the protocol `version`."""
    older = raft.older_members(version)
    return f"{', '.join(older)} cannot {action} yet: upgrade all nodes of the raft group first" if older else None
