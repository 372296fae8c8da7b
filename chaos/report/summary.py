"""The machine-readable results of a run: the figures in summary.json, and JUnit XML."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final
from xml.etree import ElementTree

from chaos.checkers.verdict import Verdict
from chaos.report.recoveries import Recovery
from chaos.report.timeline import Timeline

PERCENTILES: Final = {"p50": 0.5, "p99": 0.99}
_NOT_IN_XML: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def measured(timeline: Timeline) -> dict[str, Any]:
    """Return the throughput, the outages and the injected faults for summary.json. Times are in seconds."""
    acknowledged = sum(each.acknowledged for each in timeline.slices)
    seconds = max(timeline.ended - timeline.began, 0.001)
    return {
        "acknowledged": acknowledged,
        "failed": sum(each.failed for each in timeline.slices),
        "per_second": round(acknowledged / seconds, 1),
        "outages": _outages(timeline.recoveries),
        "faults": [
            {
                "at": round(each.begin - timeline.origin, 2),
                "do": each.kind,
                "targets": each.targets,
                "evidence": each.evidence,
            }
            for each in timeline.faults.values()
        ],
    }


def _outages(recoveries: Sequence[Recovery]) -> dict[str, Any]:
    lengths = sorted(recovery.seconds for recovery in recoveries)
    if not lengths:
        return {"count": 0}
    named = {name: round(lengths[int(share * (len(lengths) - 1))], 3) for name, share in PERCENTILES.items()}
    return {"count": len(lengths), **named, "max": round(lengths[-1], 3)}


def junit(scenario: str, overall: Verdict, checkers: Sequence[Verdict], seconds: float) -> bytes:
    """Return a JUnit XML document with one test case per checker, and one for the `overall` outcome.

    An inconclusive run is an error, because CI servers show a skipped test case as a success.
    """
    verdicts, errors = [*checkers, overall], int(overall.outcome == "unknown")
    counts = {outcome: sum(verdict.outcome == outcome for verdict in verdicts) for outcome in ("broken", "unknown")}
    suite = ElementTree.Element(
        "testsuite",
        name=f"chaos.{scenario}",
        tests=str(len(verdicts)),
        failures=str(counts["broken"]),
        errors=str(errors),
        skipped=str(counts["unknown"] - errors),
        time=f"{seconds:.1f}",
    )
    for verdict in verdicts:
        case = ElementTree.SubElement(suite, "testcase", classname=f"chaos.{scenario}", name=verdict.checker)
        if verdict.outcome == "broken":
            failure = ElementTree.SubElement(case, "failure", message=verdict.sentence)
            failure.text = "\n".join(
                f"{violation.sentence}\n{violation.detail}".rstrip() for violation in verdict.violations
            )
        elif verdict.outcome == "unknown":
            ElementTree.SubElement(case, "error" if verdict is overall else "skipped", message=verdict.sentence)
    document = ElementTree.tostring(suite, encoding="unicode")
    escaped = _NOT_IN_XML.sub(lambda found: f"\\u{ord(found[0]):04x}", document)
    return f"<?xml version='1.0' encoding='utf-8'?>\n{escaped}".encode()
