"""Converts the store of a stopped Apache RocketMQ broker into a backup, from which a new Raft group can be restored."""
