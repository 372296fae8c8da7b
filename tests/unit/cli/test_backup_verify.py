"""`quorate backup verify` detects every missing, truncated or altered file."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dledger.store.format import Format
from dledger.store.log_store import format_folder
from namesrv.registry import ControlState
from namesrv.seed import newest_state
from quorate.cli.backup_files import finish
from quorate.cli.exits import CHECK_FAILED, USAGE
from quorate.cluster.config import default_text
from quorate.runtime.real import real_env
from tests.support.cli import invoke
from tests.support.formats import unpack
from tests.support.trees import TESTS

RELEASED = TESTS / "formats" / "backup-0.2.0.tar.xz"


def current(folder: Path) -> None:
    """Write a backup of the current format, with one setting in its control plane."""
    unpack(RELEASED, folder / "groups" / "broker-a")
    state = ControlState()
    state.apply(b"id", ("kv_put", "shop", "region", "north"))
    finish(real_env().files, str(folder), ["broker-a"], state.snapshot(), [])


@pytest.mark.parametrize("version", [1, 2])
def test_damage_to_any_file_is_detected(tmp_path: Path, version: int) -> None:
    folder = tmp_path / "saved"
    if version == 1:
        unpack(RELEASED, folder)
    else:
        current(folder)
    assert json.loads(invoke("backup", "verify", str(folder), "--json").stdout)["format"] == version
    for path in [path for path in folder.rglob("*") if path.is_file()]:
        intact = path.read_bytes()
        flipped = bytearray(intact)
        flipped[len(intact) // 2] ^= 0x01
        # Format 1 has no checksum of its description.
        altered = [] if (version, path.name) == (1, "backup.json") else [bytes(flipped)]
        for damaged in (None, b"", intact[:-2], *altered):
            path.unlink(missing_ok=True)
            if damaged is not None:
                path.write_bytes(damaged)
            result = invoke("backup", "verify", str(folder))
            assert result.exit_code == CHECK_FAILED, (path, damaged)
        path.write_bytes(intact)
    assert "is intact" in invoke("backup", "verify", str(folder)).stdout


@pytest.mark.parametrize(
    ("path", "index", "says"),
    [
        ("missing", "{}", "missing does not exist"),
        ("backup.json", "{}", "is not a directory; give the one that contains backup.json"),
        (".", "[]", "it has no format number"),
        (".", '{"format": "2"}', "it has no format number"),
        (".", '{"format": 2}', "missing required field `groups`"),
    ],
)
def test_something_other_than_a_backup_is_explained(tmp_path: Path, path: str, index: str, says: str) -> None:
    (tmp_path / "backup.json").write_text(index)
    result = invoke("backup", "verify", str(tmp_path / path))
    assert result.exit_code == CHECK_FAILED and says in result.stderr


def test_a_name_server_is_restored_only_into_an_empty_directory(tmp_path: Path) -> None:
    current(tmp_path / "saved")
    restore = ("restore", str(tmp_path / "saved"), "--node", "ns0", "--data", str(tmp_path / "data"))
    assert invoke(*restore).stdout == "control plane: 0 users, 1 setting on ns0\n"
    assert newest_state(real_env().files, [f"{tmp_path}/data/ns0"]).kv == {"shop": {"region": "north"}}
    assert invoke(*restore).exit_code == USAGE


def test_verify_is_never_taken_for_a_directory() -> None:
    result = invoke("backup", "verify", "--json")
    assert (result.exit_code, "Missing argument 'DIR'" in result.stderr) == (USAGE, True)


def test_auto_restores_a_node_only_while_it_has_no_entries(tmp_path: Path) -> None:
    current(tmp_path / "saved")
    restore = ("restore", str(tmp_path / "saved"), "--node", "n1", "--data", str(tmp_path / "data"))
    waiting = Format(
        cluster="c", cluster_uuid="c", group="broker-a", group_uuid="g", node_id="n1", segment_bytes=1 << 23
    )
    format_folder(real_env(), f"{tmp_path}/data/n1/raft", waiting)
    (tmp_path / "data" / "n1" / "restoring" / "new").mkdir(parents=True)  # what a killed restore leaves
    with real_env().files.lock(f"{tmp_path}/data/n1/lock"):
        assert "stop it first" in invoke(*restore, "--auto").stderr
    assert "entries up to" in invoke(*restore, "--auto").stdout
    assert not (tmp_path / "data" / "n1" / "restoring").exists()
    assert "has data, so nothing was restored" in invoke(*restore, "--auto").stdout
    assert invoke(*restore).exit_code == USAGE


def test_a_node_id_means_the_node_of_the_restored_group(tmp_path: Path) -> None:
    current(tmp_path / "saved")
    nodes = (
        f'[[group.node]]\nname = "n{n}"\nlisten = "127.0.0.1:2{n}11"\npeer = "127.0.0.1:2{n}15"\n' for n in range(3)
    )
    (tmp_path / "cluster.toml").write_text(f'{default_text()}\n[[group]]\nname = "broker-b"\n{"".join(nodes)}')
    restore = ("restore", f"{tmp_path}/saved", "--config", f"{tmp_path}/cluster.toml", "--data", f"{tmp_path}/data")
    assert 'no Raft group "broker-b"' in invoke(*restore, "--node", "broker-b/n1").stderr
    assert "nothing for broker-b/n1" in invoke(*restore, "--node", "broker-b/n1", "--auto").stdout
    assert invoke(*restore, "--node", "n1", "--group", "broker-b").stdout.startswith("broker-b: entries up to")
    assert [path.parent.name for path in tmp_path.glob("data/*/raft")] == ["b-n1"]


@pytest.mark.parametrize("key", ["", "only one"])
def test_a_bucket_is_not_contacted_without_keys(monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    monkeypatch.setattr("obstore.store.S3Store", None)  # it would ask a cloud's metadata address
    monkeypatch.setattr("os.environ", {"AWS_ACCESS_KEY_ID": key})
    result = invoke("backup", "verify", "s3://backups/orders")
    assert (result.exit_code, "AWS_SECRET_ACCESS_KEY" in result.stderr) == (USAGE, True)
