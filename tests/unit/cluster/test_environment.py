"""Environment variables override the settings of cluster.toml."""

from __future__ import annotations

import pytest

from quorate.cluster.config import ConfigError, default_text, parse

SECOND_GROUP = """
[[group]]
name = "broker-b"
[[group.node]]
name = "n0"
listen = "127.0.0.1:11911"
peer = "127.0.0.1:11915"
"""


def test_variables_of_each_type_override_the_file_in_every_group() -> None:
    environment = {
        "QUORATE__CLUSTER__NAME": "2024",
        "QUORATE__CLUSTER__GRPC": "false",
        "QUORATE__TLS__MODE": "enforcing",
        "QUORATE__GROUP__FLUSH": "sync",
        "QUORATE__GROUP__DRAIN_S": "1.5",
        "QUORATE__GROUP__RETENTION_BYTES": "1_000_000_000",
        "QUORATE__GROUP__DISK_WATERMARKS": "[0.5, 0.6, 0.7]",
        "QUORATE_GROUP_SERVICE_HOST": "set by Kubernetes",
    }
    config = parse(default_text() + SECOND_GROUP, "cluster.toml", environment)
    assert (config.cluster.name, config.cluster.grpc, config.has_tls) == ("2024", False, True)
    found = [(group.flush, group.drain_s, group.retention_bytes, group.disk_watermarks) for group in config.groups]
    assert found == [("sync", 1.5, 10**9, (0.5, 0.6, 0.7))] * 2


@pytest.mark.parametrize(("text", "value"), [("false", False), ("true", True), ("unneeded", "unneeded")])
def test_a_setting_may_be_a_boolean_or_a_word(text: str, value: object) -> None:
    config = parse(default_text(), "cluster.toml", {"QUORATE__GROUP__DELETE_WHEN_FULL": text})
    assert config.groups[0].delete_when_full == value


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("QUORATE__GROUP__FLUSCH", "sync", "did you mean QUORATE__GROUP__FLUSH?"),
        ("QUORATE__GROUP__NAME", "a", "put the setting into cluster.toml"),
        ("QUORATE__CLUSTER__SECRET", " ", "is empty"),
        ("QUORATE__GROUP__DELETE_WHEN_FULL", "1", '1 is not one of "auto", "unneeded", true, false'),
        ("QUORATE__GROUP__WARM", "yes", '"yes" is not true or false'),
        ("QUORATE__GROUP__HEARTBEAT_MS", "100\nwarm = true", "is not a whole number"),
        ("QUORATE__GROUP__HEARTBEAT_MS", "1", "is not between 10 and 60000"),
    ],
)
def test_a_mistake_names_the_variable(name: str, value: str, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        parse(default_text(), "cluster.toml", {name: value})
    assert name in str(raised.value) and message in str(raised.value)
