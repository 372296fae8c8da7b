"""Handles EndTransaction, and defines the transaction ids that gRPC producers receive.

An id says where the transaction's half message is stored. No node keeps a table of ids, so an id is valid on every node
and after an election.
"""

from __future__ import annotations


def transaction_id(broker_name: str, transaction: int, position: int) -> str:
    """Return the id with which a gRPC producer commits or rolls back a transaction.

    `transaction` and `position` are the queue offset and the log position at which the half message was first stored.
    For a stored half message `half`, that position is `half.prepared_offset or half.physical_offset`.
    """
    return f"{transaction}-{position}-{broker_name}"
