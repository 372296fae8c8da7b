"""Renders a run's report as one self-contained HTML file without scripts.

The page supports any screen width, and light and dark mode. The SVG charts stretch to fit, so their labels are HTML
overlays to keep the text undistorted.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from html import escape
from importlib import resources
from typing import Final

from attrs import frozen
from msgspec.structs import replace

from chaos.checkers.verdict import Verdict
from chaos.report.recoveries import SHOWN_FROM_S, STAGES
from chaos.report.timeline import ProgramLog, Slice, Timeline

TICKS: Final = 8
ROUND_SECONDS: Final = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200)
LEAST_LATENCY_S: Final = 0.0005
WORDS: Final = {"valid": "held", "broken": "violated", "unknown": "inconclusive"}
HEAD: Final = {
    "valid": "All invariants held",
    "broken": "An invariant was violated",
    "unknown": "This run is inconclusive",
}


@frozen(kw_only=True)
class Report:
    """The textual content of the report page. The charts come from a `Timeline`."""

    title: str
    summary: str
    outcome: str
    sentence: str
    facts: str
    """One line with the seed, the duration and the version."""
    repeat: str
    """The command that reruns the scenario."""
    verdicts: Sequence[Verdict]


def render(report: Report, timeline: Timeline) -> str:
    axis = _Axis(timeline.began, max(timeline.ended, timeline.began + 1), timeline.origin)
    parts = [
        f'<div class="verdict {report.outcome}"><h1>{escape(HEAD[report.outcome])}</h1>',
        f"<p><strong>{escape(report.title)}</strong>: {escape(report.sentence)}</p>",
        f'<p class="dim">{escape(report.summary)} {escape(report.facts)}</p></div>',
        *_violations(report.verdicts, timeline.origin),
        f"<h2>Nodes{' and programs' if timeline.logs else ''}</h2>",
        _lanes(timeline, axis),
        *(_lag(group, timeline, axis) for group in timeline.lags),
        "<h2>Throughput (acknowledged messages per second)</h2>",
        _load(timeline, axis),
        "<h2>Send latency</h2>",
        _latency(timeline, axis),
        _recoveries(timeline),
        "<h2>Invariants</h2>",
        _invariants(report.verdicts),
        _faults(timeline),
        *map(_log, timeline.logs),
        f"<h2>Reproduce</h2><pre>{escape(report.repeat)}</pre>",
    ]
    style = resources.files("chaos.report").joinpath("page.css").read_text(encoding="utf-8")
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
        f"<title>{escape(report.title)}: {escape(report.outcome)}</title><style>{style}</style></head>"
        f"<body><main>{''.join(parts)}</main></body></html>\n"
    )


@frozen
class _Axis:
    """Maps seconds of the run to horizontal positions in a chart."""

    begin: float
    end: float
    origin: float
    """The time that is labelled 0."""

    def share(self, at: float) -> float:
        """Return the position of time `at` as a percentage of the chart's width, clamped to 0..100."""
        return round(min(100.0, max(0.0, (at - self.begin) / (self.end - self.begin) * 100)), 3)

    def span(self, begin: float, end: float) -> str:
        left = self.share(begin)
        return f"left:{left}%;width:{max(0.15, self.share(end) - left):.3f}%"

    def ticks(self) -> str:
        length = self.end - self.begin
        step = next((step for step in ROUND_SECONDS if length / step <= TICKS), ROUND_SECONDS[-1])
        marks = (
            f'<span style="left:{self.share(self.origin + at)}%">{_clock(at)}</span>'
            for at in range(math.ceil((self.begin - self.origin) / step) * step, int(self.end - self.origin) + 1, step)
        )
        return f'<div class="axis">{"".join(marks)}</div>'


def _clock(seconds: float) -> str:
    return f"{seconds:g} s" if seconds < 120 else f"{int(seconds) // 60}:{int(seconds) % 60:02}"


def _lanes(timeline: Timeline, axis: _Axis) -> str:
    lanes = []
    programs = [log.name for log in timeline.logs]
    for node in (*sorted(timeline.nodes.keys() - programs), *programs):
        spans = timeline.nodes.get(node, [])
        parts = [f'<span class="{"program" if node in programs else "name"}">{escape(node)}</span>']
        for each in spans:
            if each.end <= axis.begin:
                continue
            title = f"{node}: {each.state}" + (f", term {each.term}" if each.term else "")
            word, tag = (f"term {each.term}", "b") if each.state == "leader" else ("", "i")
            style = f'class="{each.state}" style="{axis.span(each.begin, each.end)}" title="{escape(title)}"'
            parts.append(f"<{tag} {style}>{word}</{tag}>")
        for fault in timeline.faults.values():
            if node in fault.targets:
                span = axis.span(fault.begin, fault.end if fault.end is not None else axis.end)
                parts.append(f'<i class="hit" style="{span}" title="{escape(fault.kind)}"></i>')
        lanes.append(f'<div class="lane">{"".join(parts)}</div>')
    legend = _legend(
        ("leader", "leader"),
        ("follower", "follower or running" if programs else "follower"),
        ("candidate", "candidate"),
        ("starting", "starting"),
        ("down", "down"),
        ("hit", "fault active"),
    )
    return f'<div class="chart">{"".join(lanes)}{axis.ticks()}</div>{legend}'


def _legend(*entries: tuple[str, str]) -> str:
    return f'<div class="legend">{"".join(f"<span><i class={name}></i>{word}</span>" for name, word in entries)}</div>'


def _bands(timeline: Timeline, axis: _Axis) -> str:
    return "".join(
        f'<i class="band" style="{axis.span(fault.begin, fault.end if fault.end is not None else axis.end)}"></i>'
        for fault in timeline.faults.values()
    )


def _chart(
    height: int, lines: Iterable[str], scale: Iterable[tuple[float, str]], timeline: Timeline, axis: _Axis
) -> str:
    """Render a chart as HTML.

    `lines` are SVG shapes in a 1,000 x 100 box. `scale` holds the labels of the vertical axis, as (percent from the
    top, text) pairs.
    """
    words = "".join(f'<span class="scale" style="top:{top:.1f}%">{escape(word)}</span>' for top, word in scale)
    drawn = f'<svg height="{height}" viewBox="0 0 1000 100" preserveAspectRatio="none">{"".join(lines)}</svg>'
    inside = f'<div class="drawn">{drawn}{_bands(timeline, axis)}{words}</div>'
    return f'<div class="chart">{inside}{axis.ticks()}</div>'


def _load(timeline: Timeline, axis: _Axis) -> str:
    slices = timeline.slices[:-1] or timeline.slices
    if not slices:
        return '<p class="dim">Nothing was sent.</p>'
    width = slices[1].at - slices[0].at if len(slices) > 1 else 1.0
    rates = [each.acknowledged / width for each in slices]
    top = max(max(rates), 1.0)
    points = []
    for each, rate in zip(slices, rates, strict=True):
        left, right, height = axis.share(each.at) * 10, axis.share(each.at + width) * 10, 100 - rate / top * 96
        points += [f"{left:.1f},{height:.1f}", f"{right:.1f},{height:.1f}"]
    first, last = points[0].split(",")[0], points[-1].split(",")[0]
    area = f'<polygon fill="var(--load)" opacity=".75" points="{first},100 {" ".join(points)} {last},100"/>'
    return _chart(120, [area], [(4, f"{top:,.0f}"), (100, "0")], timeline, axis)


def _lag(group: str, timeline: Timeline, axis: _Axis) -> str:
    samples = timeline.lags[group]
    top = max(1, *(each.lag for each in samples))
    points = " ".join(f"{axis.share(each.at) * 10:.1f},{99 - each.lag / top * 95:.1f}" for each in samples)
    lines = [f'<polyline class="line" stroke="var(--load)" points="{points}"/>']
    for x in (axis.share(step.at) * 10 for step in timeline.steps):
        lines.append(
            f'<polyline class="line" stroke="var(--dim)" stroke-dasharray="4" points="{x:.1f},0 {x:.1f},100"/>'
        )
    steps = " ".join(f"At {_clock(round(step.at - timeline.origin, 1))}, {step.text}." for step in timeline.steps)
    chart = _chart(90, lines, [(4, f"{top:,}"), (100, "0")], timeline, axis)
    return f'<h2>Unfinished messages of group {escape(group)}</h2>{chart}<p class="dim">{escape(steps)}</p>'


def _log(log: ProgramLog) -> str:
    output = f"<pre class=log>{escape(log.tail)}</pre>" if log.tail else "<p>It printed nothing.</p>"
    return f'<h2>End of the log of {escape(log.name)}</h2><p class="dim">{escape(log.path)}</p>{output}'


def _latency(timeline: Timeline, axis: _Axis) -> str:
    slices = [each for each in timeline.slices if each.longest is not None]
    if not slices:
        return '<p class="dim">Nothing was acknowledged.</p>'
    longest = max(each.longest or 0.0 for each in slices)
    most = 10 ** math.ceil(math.log10(max(longest, 0.01)))
    steps = round(math.log10(most / 0.001))

    def height(seconds: float) -> float:
        return 100 - math.log10(max(seconds, 0.001) / 0.001) / steps * 100

    def line(colour: str, value: Callable[[Slice], float | None]) -> str:
        points = " ".join(
            f"{axis.share(each.at) * 10:.1f},{height(value(each) or LEAST_LATENCY_S):.1f}" for each in slices
        )
        return f'<polyline class="line" stroke="var(--{colour})" points="{points}"/>'

    lines = [
        line("max", lambda each: each.longest),
        line("p99", lambda each: each.p99),
        line("p50", lambda each: each.median),
    ]
    scale = [(step / steps * 100, _short(most / 10**step)) for step in range(steps + 1)]
    legend = "".join(f'<span><i style="background:var(--{name})"></i>{name}</span>' for name in ("p50", "p99", "max"))
    return _chart(150, lines, scale, timeline, axis) + f'<div class="legend">{legend}</div>'


def _short(seconds: float) -> str:
    return f"{seconds * 1000:g} ms" if seconds < 1 else f"{seconds:g} s"


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]], numbers_from: int) -> str:
    """Render a table from cells that are already escaped HTML. Columns from `numbers_from` on are numeric."""

    def cells(tag: str, row: Sequence[str]) -> str:
        return "".join(
            f"<{tag}{' class=n' if at >= numbers_from else ''}>{cell}</{tag}>" for at, cell in enumerate(row)
        )

    body = "".join(f"<tr>{cells('td', row)}</tr>" for row in rows)
    return f'<div class="wide"><table><tr>{cells("th", headings)}</tr>{body}</table></div>'


def _recoveries(timeline: Timeline) -> str:
    if not timeline.recoveries:
        return ""
    rows = [
        [
            _clock(round(each.at - timeline.origin, 1)),
            f"{escape(each.fault)}, {escape(each.node)}",
            f"<strong>{each.seconds:.2f} s</strong>",
            *(f"{each.stages[stage]:.2f}" for stage in STAGES),
        ]
        for each in timeline.recoveries
    ]
    note = (
        '<p class="dim">An outage lasts from the last acknowledgement before a leader fault to the first one after it. '
        "Its stages end when another node campaigns, is elected, serves and is in the name server's route, and when a "
        f"producer gets a response. Outages below {SHOWN_FROM_S:g} s are omitted.</p>"
    )
    return f"<h2>Recoveries</h2>{note}{_table(['at', 'fault', 'outage', *STAGES], rows, 2)}"


def _invariants(verdicts: Sequence[Verdict]) -> str:
    rows = [
        [
            escape(verdict.checker),
            f'<strong class="{verdict.outcome}">{WORDS[verdict.outcome]}</strong>',
            escape(verdict.sentence),
        ]
        for verdict in verdicts
    ]
    return _table(["checker", "", "result"], rows, 3)


def _violations(verdicts: Sequence[Verdict], origin: float) -> list[str]:
    broken = [verdict for verdict in verdicts if verdict.violations]
    if not broken:
        return []
    parts = ["<h2>Violations</h2>"]
    for verdict in broken:
        for violation in verdict.violations:
            shifted = (replace(event, at=round(event.at - origin, 3)) for event in violation.events)
            events = "\n".join(escape(f"{event.at:9.3f} s  {event}") for event in shifted)
            parts.append(f"<p><strong>{escape(verdict.checker)}</strong>: {escape(violation.sentence)}</p>")
            parts += [f"<pre>{lines}</pre>" for lines in (events, escape(violation.detail)) if lines]
    return parts


def _faults(timeline: Timeline) -> str:
    if not timeline.faults:
        return ""
    rows = [
        [
            _clock(round(fault.begin - timeline.origin, 1)),
            escape(fault.kind),
            escape(", ".join(fault.targets)),
            "<br>".join(map(escape, fault.evidence)),
        ]
        for _, fault in sorted(timeline.faults.items())
    ]
    return f"<h2>Faults and their evidence</h2>{_table(['at', 'fault', 'targets', 'evidence'], rows, 4)}"
