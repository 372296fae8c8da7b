"""`quorate up --secure` on real processes."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from quorate.cli.plain import client_snippets
from quorate.cluster.config import default_text
from quorate.cluster.layout import Layout, read_identity
from quorate.runtime.files import RealFiles
from tests.support.cluster.harness import Cluster, cluster, quorate

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]


def is_open(running: Cluster) -> bool:
    ran = quorate("topic", "status", "orders", "--namesrv", running.namesrv, check=False)
    assert ran.returncode == 0 or "username cannot be null" in ran.stderr, ran.stderr
    return ran.returncode == 0


def exported_keys(running: Cluster) -> tuple[str, ...]:
    """Run the shell lines that `up` prints, and return the keys that they export."""
    identity = read_identity(RealFiles(), Layout(str(running.data)))
    assert identity is not None
    lines = [line for line in client_snippets(identity.config) if " export " in line]
    script = "\n".join([*lines, "printenv QUORATE_ACCESS_KEY QUORATE_SECRET_KEY"])
    return tuple(subprocess.check_output(["/bin/sh", "-c", script], text=True).split())


def test_a_directory_keeps_its_data_and_stays_secured_until_told_otherwise(tmp_path: Path) -> None:
    data = tmp_path / "my data"
    with cluster(data) as running:
        running.verb("produce", "orders", "before")
        assert is_open(running) and "credentials" not in running.document
        assert "is in use" in quorate("up", "--secure", "--data", str(data), check=False).stderr
        assert not (data / "security").exists()
    with cluster(data, secure=True) as running:
        keys = running.keys
        assert exported_keys(running) == keys
        assert not is_open(running)
        target = ("--namesrv", running.namesrv, "--credentials", running.credentials)
        assert "before" in quorate("consume", "orders", "--group", "g", "--from-start", "--count", "1", *target).stdout
        running.verb("backup", str(tmp_path / "backup"))
    with cluster(data) as running:
        assert running.keys == keys and not is_open(running)
        status, findings = running.status(), running.verb("doctor")
        modes = {
            tuple(row["security"][key] for key in ("access", "tls", "tls_between_nodes")) for row in status.values()
        }
        assert modes == {("enforce", "permissive", "enforcing")}
        assert {finding["level"] for finding in findings if finding["about"] == "security"} == {"ok"}
    shown = "".join(path.read_text() for path in (data / "cluster.json", *(data / "logs").iterdir()))
    for secret in (keys[1], (data / "security" / "secret").read_text().strip()):
        assert secret not in shown + json.dumps([status, findings])
    created = [path for path in tmp_path.rglob("*") if "bytecode" not in path.parts]
    assert [path for path in created if path.stat().st_mode & 0o007] == []
    with cluster(data, config=f'{default_text()}\n[access]\nmode = "off"\n') as running:
        assert is_open(running)
