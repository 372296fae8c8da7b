"""Access control in the broker: authorization decisions, and the local copy of the access table."""
