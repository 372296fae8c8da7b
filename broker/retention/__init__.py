"""Decides which messages a Raft group keeps. `dledger` stores what is visible, and frees the rest.

A message is *visible* if it lies after the last trim, and is at or above its queue's floor or pinned
(`broker.state.floors`). `broker.state.holds` defines which messages are *needed*.

- `hiding` raises floors, but never hides a needed message.
- `limits` decides when: for finished tasks, a topic's own limits, the log's limits, and purges.
- `visible` measures and lists the visible messages, for limits, reports and compaction.
- `usage` tells how near a message is to a limit.
- `dead_letters` hides those that were resent.
- `expired` counts what was deleted before a consumer group had finished it.
"""
