"""The broker: stores messages in its group's Raft log and serves producers and consumers.

`node` wires the parts together. `remoting` decodes requests and calls the services (`produce`, `consume`, `pop`,
`transactions`, `timers`). The services change the replicated `state`. `storage` holds the files that are derived from
the log, such as the queue indexes.
"""
