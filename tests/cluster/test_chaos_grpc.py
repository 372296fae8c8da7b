"""`quorate chaos run` with gRPC clients, on real processes."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.cluster.harness import QUORATE

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(240)]


@pytest.mark.parametrize("options", [(), ("--secure",)], ids=["open", "secured"])
def test_no_send_fails_when_the_leader_is_lost_for_good(tmp_path: Path, options: tuple[str, ...]) -> None:
    command = [*QUORATE, "chaos", "run", "grpc-leader-lost", "--seed", "1", "--out", str(tmp_path), *options]
    ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert ran.returncode == 0, ran.stdout
