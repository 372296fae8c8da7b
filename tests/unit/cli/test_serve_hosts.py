"""A broker whose address is a name: clients get the name, messages the IP address that it stands for."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.serve import Assignment, _BrokerService
from quorate.cluster.config import default_text, parse
from quorate.cluster.layout import Layout
from tests.support.env import test_env


@pytest.mark.parametrize(
    ("name", "stored"), [("broker.test", b"\x0a\x00\x00\x07"), ("unknown.test", bytes([127, 0, 0, 1]))]
)
def test_an_advertised_name_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, stored: bytes) -> None:
    known = {"broker.test": "10.0.0.7", "127.0.0.1": "127.0.0.1"}
    monkeypatch.setattr("quorate.cli.serve.numeric_host", known.get)
    text = default_text().replace('name = "n0"', f'name = "n0"\nadvertise = "{name}:10911"')
    config = parse(text, "my.toml")
    layout = Layout(str(tmp_path))
    service = _BrokerService(
        test_env(tmp_path),
        Assignment(config=config, node=config.find("n0"), layout=layout, is_format_allowed=True),
    )
    node = service._node
    assert node.broker.address == f"{name}:10911"
    assert node.state.store_host == stored + (10911).to_bytes(4)
