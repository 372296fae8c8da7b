"""A name server rejects registrations beyond a limit, and names the limit."""

from __future__ import annotations

import zlib
from typing import Any

import pytest

from namesrv.route_manager import Registered, Registration, Rejected, RouteManager
from quorate._limits import NAME_CHARS, WHOLE_REGISTRATION_TOPICS
from quorate.remoting.bodies import DataVersion, TopicConfig, decode_register_broker
from quorate.remoting.errors import BodyError

LONG = "x" * (NAME_CHARS + 1)


def register(routes: RouteManager, **changes: Any) -> object:
    fields = {"cluster": "C", "broker_name": "a", "broker_id": 0, "address": "h:1", "topics": {}, **changes}
    return routes.register(Registration(connection=None, data_version=DataVersion(), **fields), 0.0)


@pytest.mark.parametrize(
    "change",
    [
        *({name: LONG} for name in ("cluster", "broker_name", "address", "ha_server_address", "zone_name")),
        *({name: LONG} for name in ("raft_group", "group_address", "topics_version", "topics_until")),
        {"topics": {name: TopicConfig(topic_name=name) for name in ("T", LONG)}},
    ],
    ids=lambda change: next(iter(change)),
)
def test_a_long_field_is_rejected(change: dict[str, Any]) -> None:
    routes = RouteManager()
    result = register(routes, **change)
    assert isinstance(result, Rejected) and f"limit of {NAME_CHARS}" in result.reason
    assert routes.live_brokers() == []


def test_a_full_name_server_keeps_the_brokers_that_it_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("namesrv.route_manager.REGISTERED_BROKERS", 2)
    routes = RouteManager()
    results = [register(routes, broker_name=name, address=f"{name}:1") for name in "abca"]
    assert [type(result) for result in results] == [Registered, Registered, Rejected, Registered]


@pytest.mark.parametrize("is_compressed", [False, True])
def test_too_many_topics_are_not_decoded(is_compressed: bool) -> None:
    count = 2 * WHOLE_REGISTRATION_TOPICS
    body = (
        zlib.compress((2).to_bytes(4) + b"{}" + count.to_bytes(4)) if is_compressed else b"[" + b"{}," * count + b"{}]"
    )
    with pytest.raises(BodyError, match=f"limit of {WHOLE_REGISTRATION_TOPICS}"):
        decode_register_broker(body)
