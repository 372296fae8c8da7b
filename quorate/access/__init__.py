"""Users, rules and access decisions, shared by brokers, name servers and the command line."""
