"""The simulator's "core" engine: runs the real Raft algorithm against models of its event loop, disk and network."""
