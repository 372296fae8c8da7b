"""Lists the rare Raft situations that the simulator's runs should reach.

`quorate chaos sim` counts how often each situation occurs over all seeds. A situation that never occurs shows a gap in
the fault injection.
"""

from __future__ import annotations

REACHED = (
    "power-loss-clean",
    "power-loss-of-unsynced",
    "torn-tail-cut",
    "wiped",
    "recovered",
    "killed-while-recovering",
    "killed-in-transfer",
    "dies-before-SaveHardState",
    "dies-before-Append",
    "dies-before-Send",
    "dies-before-Commit",
    "dies-before-RoleChanged",
    "dies-before-NoopNeeded",
    "dies-before-Truncate",
    "dies-before-Recovered",
    "dies-before-ReadReady",
    "dies-before-MembersChanged",
    "dies-before-TransferEnded",
    "dies-within-cut",
    "half-open",
    "retransmitted-after-cut",
    "buffer-full",
    "commit-across-terms",
    "uncommitted-entry-cut",
    "blank-joins",
    "learner-promoted",
    "member-removed",
    "leader-removes-itself",
    "change-refused",
    "change-cut-again",
    "steps-aside-when-removed",
    "read-served",
    "read-refused",
    "preferred-leader-takes-over",
    "transfer-done",
    "transfer-failed",
    "healed-in-the-core-only",
)
