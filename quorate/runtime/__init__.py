"""A node's access to the operating system: clock, randomness, process identity, files, network and logging.

The module `env` defines the interfaces, and the module `real` implements them for real processes.
"""
