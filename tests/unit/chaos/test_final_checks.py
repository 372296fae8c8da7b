"""The checks on the brokers after a live run."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.live.final_checks import OPENED_MAX, _count_installs, _count_open, _wait_for_catch_up, digest_of_log
from chaos.live.replication import are_caught_up
from tests.support.env import test_env as make_env

FILES = make_env().files


def write_log(folder: Path, *segments: tuple[int, bytes]) -> str:
    folder.mkdir()
    for base, content in segments:
        (folder / f"{base:020}").write_bytes(content)
    return str(folder)


def test_logs_are_compared_where_both_have_something(tmp_path: Path) -> None:
    whole = write_log(tmp_path / "a", (0, b"01234567"), (8, b"89abcdef"))
    trimmed = write_log(tmp_path / "b", (8, b"89abcdXY"))
    wrong = write_log(tmp_path / "c", (8, b"89aBcdef"))
    assert digest_of_log(FILES, whole, 8, 14) == digest_of_log(FILES, trimmed, 8, 14)
    assert digest_of_log(FILES, whole, 8, 14) != digest_of_log(FILES, wrong, 8, 14)
    assert digest_of_log(FILES, whole, 2, 14) != digest_of_log(FILES, whole, 3, 14)


async def test_logs_are_compared_only_once_they_are_synced(autojump_clock: object) -> None:
    env = make_env()
    synced_at = env.clock.monotonic() + 0.5

    async def describe(_address: str, **_options: float) -> dict[str, object]:
        durable = 7 if env.clock.monotonic() >= synced_at else 5
        return {"flush": "async", "commit_index": 7, "applied_index": 7, "written_index": 7, "durable_index": durable}

    cluster = SimpleNamespace(
        env=env,
        leader=lambda: "n0",
        remaining_brokers=lambda: ["n0"],
        nodes=lambda: {"n0": SimpleNamespace(listen="")},
        connect=lambda: nullcontext(SimpleNamespace(admin=SimpleNamespace(raft=SimpleNamespace(describe=describe)))),
    )
    assert await are_caught_up(cluster)
    assert await _wait_for_catch_up(cluster) is None
    assert env.clock.monotonic() >= synced_at


@pytest.mark.parametrize(("now", "outcome"), [(20 + OPENED_MAX, "valid"), (21 + OPENED_MAX, "broken")])
def test_a_broker_that_keeps_files_open_is_named(now: int, outcome: str) -> None:
    verdict = _count_open({"n0": 25, "n1": now}, {"n0": 20, "n1": 20})
    assert verdict.outcome == outcome
    assert ("n1 has" in verdict.sentence) == (outcome == "broken")


@pytest.mark.parametrize(
    ("installs", "allowed", "outcome"), [(1, 1, "valid"), (2, 1, "broken"), (0, 1, "unknown"), (0, 0, "valid")]
)
def test_installs_are_counted_against_the_scenario(installs: int, allowed: int, outcome: str) -> None:
    said = {"n0": {"counters": {"installs": 0}}, "n1": {"counters": {"installs": installs}}}
    assert _count_installs(said, allowed).outcome == outcome
