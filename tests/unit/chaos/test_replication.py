"""Whether a broker has all that its group has committed."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from chaos.live.replication import _lacks

WHOLE = {
    "state": "serving",
    "recovering": False,
    "damaged": [],
    "flush": "async",
    "durable_index": 5,
    "written_index": 9,
    "applied_index": 9,
}


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({}, None),
        ({"written_index": 7}, "n1 has 7 of 9 entries"),
        ({"applied_index": 8}, "n1 has 8 of 9 entries"),
        ({"flush": "sync"}, "n1 has 5 of 9 entries"),
        ({"recovering": True}, "n1 is not serving, or its log is unconfirmed or damaged"),
        ({"damaged": [[3, 4]]}, "n1 is not serving, or its log is unconfirmed or damaged"),
        ({"state": "repairing"}, "n1 is not serving, or its log is unconfirmed or damaged"),
    ],
)
def test_a_broker_is_caught_up_once_log_and_tables_have_everything(change: dict[str, object], why: str | None) -> None:
    assert _lacks("n1", SimpleNamespace(**WHOLE | change), 9, needs_sync=False) == why
