"""The replicated log: the commit log of each group of brokers is a Raft log. This is not Apache's DLedger.

The broker uses `group.RaftGroup` and implements `machine.StateMachine`. Below them:

- `core` is the Raft algorithm, without I/O.
- `store` keeps the log, the term and the vote on disk.
- `transport` connects the members of a group.
- `driver` connects the core with the store, the transport and the state machine.
- `recovery` replays the log, repairs damage and installs a peer's segments.
- `tools` has backup, restore and offline inspection.
"""
