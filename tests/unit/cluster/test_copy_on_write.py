"""`doctor` warns of a data directory on a copy-on-write file system."""

from __future__ import annotations

import sys

import pytest

from quorate.cluster.checkup import machine_findings
from quorate.runtime.files import RealFiles


@pytest.mark.parametrize(
    ("mount", "attributes", "advice"),
    [
        ("my\\040disk btrfs rw", 0, "chattr +C"),
        ("my\\040disk zfs rw", 0, "ext4 or XFS"),
        ("my\\040disk btrfs rw", 0x00800000, None),
        ("my\\040disk btrfs rw,nodatacow", 0, None),
        ("my\\040disk xfs rw", 0, None),
        ("my btrfs rw", 0, None),
    ],
)
def test_doctor_warns_if_an_overwrite_needs_space(tmp_path, monkeypatch, mount, attributes, advice):
    def ioctl(descriptor, request, flags):
        flags[:4] = attributes.to_bytes(4, sys.byteorder)

    (tmp_path / "my disk").mkdir()
    (tmp_path / "mounts").write_text(f"/dev/a / ext4 rw 0 0\n/dev/b {tmp_path.resolve()}/{mount} 0 0\n")
    monkeypatch.setattr("quorate.runtime.system.mounts._MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr("fcntl.ioctl", ioctl)
    findings = machine_findings(RealFiles(), f"{tmp_path}/my disk/data")
    found = [(each.level, advice in each.next_step) for each in findings if each.about == "file system"]
    assert found == ([("warning", True)] if advice else [])
