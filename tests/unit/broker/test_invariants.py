"""A node stops if the bookkeeping of a replicated table contradicts itself."""

import pytest

from broker.service import ignore_result


@pytest.mark.parametrize(
    ("table", "field", "value"),
    [("pop", "_count", 1), ("pop_leases", "_by_batch", {"key": None}), ("transactions", "moved", {5: 0})],
)
def test_the_next_entry_with_an_operation_finds_a_broken_table(node, table, field, value):
    setattr(getattr(node.state.tables, table), field, value)
    node.state.proposer.propose_op(("delay", 1, 0), ignore_result)
    with pytest.raises(AssertionError):
        node.group.commit()
