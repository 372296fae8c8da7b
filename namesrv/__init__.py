"""The name server, which tells clients which brokers host a topic.

Routes are kept only in memory, and brokers register them again periodically, as in RocketMQ. Operator settings are kept
in the control plane, a small state machine that is replicated among the name servers.
"""
