"""The console's chaos pages, without a run. tests/cluster/test_console_chaos.py has real runs."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from chaos.history import Evidence, FaultBegan, RoleSeen, Sending, Sent, Stored
from chaos.live.doctor import Ability, Examination
from quorate.console.chaos_runs import Progress
from tests.support.client.whole_cluster import whole_cluster
from tests.support.console.web import console_of

SUMMARY = {"scenario": "calm", "seed": 1, "outcome": "broken", "sentence": "<b>1 lost</b>", "seconds": 9.0}
SUMMARY |= {"outages": {"count": 0}, "checkers": [], "repeat": "quorate chaos run calm --seed 1"}


def test_a_history_can_be_read_in_pieces_that_end_within_a_line() -> None:
    events = [
        RoleSeen(0.5, "n1", "leader", 2),
        Sending(1.0, "producer", 1, "orders"),
        Sent(1.1, "producer", 1, "done"),
        Stored(1.2, "reader", 1, "orders", 0, 0),
        FaultBegan(2.0, "kill", 0, ("n1",)),
        Evidence(2.1, "kill", 0, True, "n1 is gone"),
    ]
    data, progress = msgspec.json.Encoder().encode_lines(events), Progress()
    for start in range(0, len(data), 7):
        progress.feed(data[start : start + 7])
    assert (progress.counts, list(progress.lines)) == ({"done": 1}, [(2.1, "kill: n1 is gone")])
    assert [(span.state, span.end) for span in progress.timeline.spans_until(2.1)["n1"]] == [("leader", 2.1)]


async def test_reports_are_sandboxed_and_impossible_scenarios_say_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def without_links(*_: object) -> Examination:
        return Examination((Ability("links", False, "no connection over loopback"),))

    monkeypatch.setattr("quorate.console.chaos_runs.examine", without_links)
    out = tmp_path / "out"
    for folder in (out / "calm-0000", out / "scenarios", tmp_path / "elsewhere"):
        folder.mkdir(parents=True)
        (folder / "summary.json").write_text("{" if folder.name == "scenarios" else json.dumps(SUMMARY))
        (folder / "report.html").write_text("<p>report</p>")
    (out / "scenarios" / "mine.toml").write_text('name = "mine"\nsummary = ""\n[[fault]]\ndo = "kil"')
    commands = '[[program]]\nname = "a"\nrun = "true"\n[application]\ncheck = "true"'
    (out / "scenarios" / "commands.toml").write_text(f'name = "commands"\nsummary = ""\n{commands}')
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv, chaos_out=str(out)) as web:
        page = await web.get("/chaos")
        assert "It cannot run here: links: no connection" in page.text and 'did you mean "kill"' in page.text
        for fields, text in (
            ({"scenario": "bridge"}, "cannot run on this machine"),
            ({"scenario": "commands.toml"}, "the console runs no scenario that has commands"),
            ({"scenario": "--data=data"}, "Choose one of the listed scenarios"),
            ({"scenario": "calm", "seconds": "1"}, "from 6 to 3,600"),
        ):
            rejected = await web.post("/chaos/start", fields, page="/chaos")
            assert rejected.status == 400 and text in rejected.text
        assert "calm-0000 Failed <b>1 lost</b>" in (await web.get("/chaos?tab=runs")).text
        assert "An invariant was violated" in (await web.get("/chaos/run?name=calm-0000")).text
        report = await web.get("/chaos/report?name=calm-0000")
        assert report.html == "<p>report</p>" and "content-disposition" not in report.headers
        assert report.headers["content-security-policy"].startswith("sandbox; default-src 'none';")
        for name in ("../elsewhere", "scenarios", "%00"):
            for path in ("run", "report"):
                assert (await web.get(f"/chaos/{path}?name={name}")).status == 404
