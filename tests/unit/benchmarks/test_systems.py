"""Tests the warm-up, the choice of rounds, the table and the chart of `benchmarks.systems`."""

from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from benchmarks.harness import kernel
from benchmarks.systems import Comparison, chart, table


def result(folder: Path) -> dict:
    comparison = Comparison(["4x8", "grpc"], ["quorate", "nats"], 3, 30.0, 90.0, folder)
    measured = {("4x8", "quorate"): [9000, 1000, 3000], ("4x8", "nats"): [6000], ("grpc", "quorate"): [12000]}
    for key, rates in measured.items():
        comparison.results[key] = [{"per_second": rate, "broker_us_per_message": 6e4 / rate} for rate in rates]
    return {"systems": comparison.systems, "rows": comparison.rows()}


def test_the_table_has_medians_and_a_ratio_only_where_both_systems_were_measured(tmp_path: Path) -> None:
    assert table(result(tmp_path)).splitlines() == [
        "| load | figure | Quorate | NATS | Quorate / NATS |",
        "| --- | --- | --- | --- | --- |",
        "| 4 connections x 8 in flight | messages/s | 3,000 | 6,000 | 0.50 (0.17 to 1.50) |",
        "|  | us of CPU per message | 20.0 | 10.0 | 2.00 (0.67 to 6.00) |",
        "| gRPC, 4 x 64 in flight | messages/s | 12,000 |  |  |",
        "|  | us of CPU per message | 5.0 |  |  |",
    ]


def test_the_chart_has_proportional_bars_for_the_loads_that_compare_systems(tmp_path: Path) -> None:
    shapes = ElementTree.fromstring(chart(result(tmp_path)))
    assert [shape.get("width") for shape in shapes if shape.tag.endswith("rect") and shape.get("x")] == ["210", "420"]


def measuring(rates, monkeypatch, folder: Path) -> Comparison:
    monkeypatch.setattr(Comparison, "_measure", lambda *_: {"per_second": next(rates), "broker_us_per_message": 1})
    return Comparison(["cheap-4x8"], ["nats"], 3, 30.0, 90.0, folder)


@pytest.mark.parametrize(("rates", "is_level"), [([0, 100, 200, 400, 420], True), ([2**n for n in range(13)], False)])
def test_a_warm_up_lasts_until_the_rate_is_level(tmp_path: Path, monkeypatch, rates, is_level) -> None:
    comparison = measuring(left := iter(rates), monkeypatch, tmp_path)
    comparison._warm_up(SimpleNamespace(name="nats", drivers={}))
    assert list(left) == []
    assert comparison.notes == ([] if is_level else ["NATS was still getting faster after its warm-up; raise --warm"])


def test_a_round_is_left_out_if_the_hypervisor_has_withheld_cpu_time(tmp_path: Path, monkeypatch) -> None:
    comparison = measuring(iter([100, 200]), monkeypatch, tmp_path)
    monkeypatch.setattr(kernel, "stolen_seconds", iter([0, 1e6, 1e6, 1e6]).__next__)
    for _ in range(2):
        comparison._record("cheap-4x8", SimpleNamespace(name="nats"))
    assert comparison.rows()[0]["values"] == {"nats": [200]}
    assert ["left out" in note for note in comparison.notes] == [True]
