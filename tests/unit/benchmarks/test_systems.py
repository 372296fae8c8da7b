"""Tests the table and the chart of `benchmarks.systems`."""

from pathlib import Path
from xml.etree import ElementTree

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
        "| 4 connections x 8 in flight | messages/s | 3,000 | 6,000 | 0.50 |",
        "|  | us of CPU per message | 20.0 | 10.0 | 2.00 |",
        "| gRPC, 4 x 64 in flight | messages/s | 12,000 |  |  |",
        "|  | us of CPU per message | 5.0 |  |  |",
    ]


def test_the_chart_has_proportional_bars_for_the_loads_that_compare_systems(tmp_path: Path) -> None:
    shapes = ElementTree.fromstring(chart(result(tmp_path)))
    assert [shape.get("width") for shape in shapes if shape.tag.endswith("rect") and shape.get("x")] == ["210", "420"]
