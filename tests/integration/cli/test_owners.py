"""Commands that root runs on a service user's files leave them usable for that user."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from quorate.cli.user import write_private
from quorate.runtime.file_modes import open_log
from quorate.runtime.real import real_env
from tests.support.cli import invoke

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")

USER, GROUP = 4242, 4343
CONFIG = '[tls]\n[[namesrv]]\n[[group]]\n[[group.node]]\nname = "n0"\nlisten = "127.0.0.1:1"\npeer = "127.0.0.1:2"\n'


def access_to(path: Path) -> tuple[int, int, int]:
    found = path.lstat()
    return found.st_uid, found.st_gid, found.st_mode & 0o777


def test_cert_commands_keep_owners_and_modes(tmp_path: Path) -> None:
    def cert(*arguments: str) -> None:
        assert invoke("cert", *arguments, "--config", str(tmp_path / "cluster.toml")).exit_code == 0

    (tmp_path / "cluster.toml").write_text(CONFIG)
    os.chown(tmp_path, USER, GROUP)
    cert("create")
    certs = tmp_path / "certs"
    assert {access_to(path)[:2] for path in (certs, *certs.iterdir())} == {(USER, GROUP)}

    os.chown(certs / "ca.key", 0, 0)
    os.chown(certs / "n0.key", 0, GROUP)
    (certs / "n0.key").chmod(0o640)
    (certs / "ca.crt").chmod(0o644)
    before = {path.name: access_to(path) for path in certs.iterdir()}
    (certs / "ns0.key").chmod(0o644)  # a new key must not be exposed as well
    for arguments in (["rotate-ca"], ["renew", "--new-key"], ["retire-ca"]):
        cert(*arguments)
    assert {path.name: access_to(path) for path in certs.iterdir()} == before | {"ca.key.old": (0, 0, 0o600)}


def test_a_credentials_file_keeps_its_owner_and_a_new_one_is_not_given_away(tmp_path: Path) -> None:
    os.chown(tmp_path, USER, GROUP)
    path = tmp_path / "shop.toml"
    write_private(str(path), b"first")
    assert access_to(path) == (0, 0, 0o600)
    os.chown(path, USER, GROUP)
    write_private(str(path), b"second")
    assert (access_to(path), path.read_bytes()) == ((USER, GROUP, 0o600), b"second")


def test_new_data_belongs_to_the_owner_of_its_directory(tmp_path: Path) -> None:
    os.chown(tmp_path, USER, GROUP)
    files, folder = real_env(keeps_owners=True).files, f"{tmp_path}/n0/raft"
    files.make_dirs(folder)
    files.open(f"{folder}/segment", create=True).close()
    files.write_atomic(f"{folder}/format.json", b"{}")
    os.close(open_log(f"{folder}/n0.log"))
    with files.lock(folder):
        assert [access_to(path)[:2] for path in tmp_path.rglob("*")] == [(USER, GROUP)] * 6


def test_the_target_of_a_link_and_files_in_a_shared_directory_are_not_given_away(tmp_path: Path) -> None:
    files, target, folder = real_env(keeps_owners=True).files, tmp_path / "target", tmp_path / "data"
    target.touch(0o600)
    folder.mkdir()
    os.chown(folder, USER, GROUP)
    (folder / "link").symlink_to(target)
    files.open(f"{folder}/link", create=True).close()
    folder.chmod(0o1777)
    files.write_atomic(f"{folder}/new", b"")
    assert access_to(target) == access_to(folder / "new") == (0, 0, 0o600)
