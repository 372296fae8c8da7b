"""The gRPC programs in the clients' guide work as printed, with only the address and the names replaced."""

from __future__ import annotations

import os
import re
import shutil
import subprocess

import pytest

from tests.support.env import HANG_S
from tests.support.interop.grpc_drivers import CLIENTS, python_command
from tests.support.interop.programs import SOURCES, go_program, java_class_path, node_program
from tests.support.trees import ROOT

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

FILES = {"java": "Orders.java", "go": "orders.go", "python": "orders.py", "node": "orders.js"}


def command_for(client, program):
    language, _, version = client.partition("-")
    if language == "java":
        return ["java", f"-Duser.home={program.parent}", "-cp", java_class_path(version, "grpc_java"), str(program)]
    if language == "go":
        for name in ("go.mod", "go.sum"):
            shutil.copy(SOURCES / "grpc_go" / name, program.parent)
        return [str(go_program(program.parent))]
    if language == "node":
        (program.parent / "node_modules").symlink_to(node_program(SOURCES / "grpc_node").with_name("node_modules"))
        return ["node", str(program)]
    return python_command(program)


@pytest.mark.parametrize("client", CLIENTS)
def test_the_program_sends_and_receives(target, suffix, tmp_path, client):
    program = tmp_path / FILES[client.partition("-")[0]]
    guide = (ROOT / "docs" / "guides" / "clients.md").read_text()
    [text] = re.findall(rf"^```\w+\n((?://|#) {re.escape(program.name)}\n.*?)^```", guide, re.DOTALL | re.MULTILINE)
    word = f"{client.replace('.', '')}-{suffix}"
    program.write_text(re.sub(r"\b(orders|billing)\b", rf"\1-{word}", text).replace("127.0.0.1:9876", target.namesrv))
    environment = os.environ | {"HOME": str(tmp_path)}
    command = command_for(client, program)
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=HANG_S, env=environment)
    assert done.returncode == 0, done.stderr
    assert "got three apples" in done.stdout.splitlines()
