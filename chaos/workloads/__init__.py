"""Client workloads for fault-injection tests. Each records its operations in a history, which is checked afterwards.

The same workloads run in the simulator and against real broker processes.
"""
