"""Runs a single source file, such as an example of the clients' guide, with a stock client."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.env import HANG_S
from tests.support.interop.grpc_drivers import python_command
from tests.support.interop.programs import SOURCES, go_program, java_class_path, node_program, python_library


def run_example(client: str, program: Path, *, is_grpc: bool = False, **variables: str) -> list[str]:
    """Run a program that must succeed, and return the lines that it prints. Its directory gets the client's logs."""
    language, _, version = client.partition("-")
    module, home = f"grpc_{language}" if is_grpc else language, program.parent
    if language == "java":
        command = ["java", f"-Duser.home={home}", "-cp", java_class_path(version, module), str(program)]
    elif language == "go":
        for name in ("go.mod", "go.sum"):
            shutil.copy(SOURCES / module / name, home)
        command = [str(go_program(home))]
    elif language == "node":
        (home / "node_modules").symlink_to(node_program(SOURCES / module).with_name("node_modules"))
        command = ["node", str(program)]
    elif is_grpc:
        command = python_command(program)
    else:
        command = [sys.executable, str(program)]
        variables["PYTHONPATH"] = str(python_library())
    environment = os.environ | {"HOME": str(home)} | variables
    done = subprocess.run(command, cwd=home, capture_output=True, text=True, timeout=HANG_S, env=environment)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()
