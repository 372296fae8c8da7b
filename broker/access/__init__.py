"""Access control in the broker: authorizes requests, and keeps a local copy of the users and their rules."""
