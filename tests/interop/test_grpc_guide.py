"""The gRPC programs in the clients' guide work as printed, with only the address and the names replaced."""

from __future__ import annotations

import re

import pytest

from tests.support.interop.examples import run_example
from tests.support.interop.grpc_drivers import CLIENTS
from tests.support.trees import ROOT

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

FILES = {"java": "Orders.java", "go": "orders.go", "python": "orders.py", "node": "orders.js"}


@pytest.mark.parametrize("client", CLIENTS)
def test_the_program_sends_and_receives(target, suffix, tmp_path, client):
    program = tmp_path / FILES[client.partition("-")[0]]
    guide = (ROOT / "docs" / "guides" / "clients.md").read_text()
    [text] = re.findall(rf"^```\w+\n((?://|#) {re.escape(program.name)}\n.*?)^```", guide, re.DOTALL | re.MULTILINE)
    word = f"{client.replace('.', '')}-{suffix}"
    program.write_text(re.sub(r"\b(orders|billing)\b", rf"\1-{word}", text).replace("127.0.0.1:9876", target.namesrv))
    assert "got three apples" in run_example(client, program, is_grpc=True)
