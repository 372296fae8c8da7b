"""Raft peers with two secrets, proofs that are bound to a TLS channel, and what a stranger learns."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from dledger.transport import peers
from tests.support.dledger.peers import connected, members
from tests.support.env import wait_until

OLD, NEW = b"the old secret", b"the new secret"


def knows(secret: bytes | None, alternate: bytes | None = None) -> dict[str, Any]:
    return {"secret": secret, "alternate_secret": alternate}


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (knows(OLD), knows(OLD, NEW)),
        (knows(OLD, NEW), knows(NEW)),
        (knows(OLD, NEW), knows(NEW, OLD)),
        (knows(None), knows(None, NEW)),
        (knows(None, NEW), knows(NEW)),
    ],
)
async def test_one_common_secret_is_enough(tmp_path: Path, one: dict[str, Any], other: dict[str, Any]) -> None:
    async with members(tmp_path, one, other) as found:
        await connected(found)
        assert [member.warnings for member in found] == [[], []]


async def rejections(tmp_path: Path, *changes: dict[str, Any]) -> list[str]:
    """Return the handshake error that each of two members gets when it dials the other."""
    async with members(tmp_path, *changes) as found:
        await wait_until(lambda: all(member.peers.handshake_errors for member in found), limit=5)
        assert [member.seen.ups for member in found] == [[], []]
        return [error for member in found for error in member.peers.handshake_errors.values()]


@pytest.mark.parametrize("other", [knows(None), knows(b"a third"), knows(None, b"a third")])
@pytest.mark.parametrize("one", [knows(OLD), knows(OLD, NEW)])
async def test_no_common_secret_is_rejected(tmp_path: Path, one: dict[str, Any], other: dict[str, Any]) -> None:
    assert await rejections(tmp_path, one, other) == ["does not know our secret"] * 2


async def test_a_proof_is_valid_only_on_its_own_channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "channel_binding", lambda stream: repr(stream.local).encode())
    assert await rejections(tmp_path, knows(OLD), knows(OLD)) == ["does not know our secret"] * 2


async def test_a_stranger_is_not_told_the_identity(tmp_path: Path) -> None:
    errors = await rejections(tmp_path, {**knows(OLD), "cluster_uuid": "private"}, {"cluster_uuid": "guess"})
    assert errors == [
        "refused us: its cluster uuid is 'private', ours 'guess'",
        "refused us: its cluster uuid differs from ours",
    ]
