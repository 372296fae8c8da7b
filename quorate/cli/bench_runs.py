"""Formats the results of `quorate bench`, and compares them with an earlier run."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from quorate.cli.exits import USAGE, Failure
from quorate.cli.output import number
from quorate.cluster.hints import command
from quorate.runtime.env import Files
from quorate.runtime.system.stdio import decode_text

GIVEN = ("topic", "in_flight", "size_bytes", "duration_s")
"""The result fields that are parameters of the run. All other fields are measurements."""


def read_run(files: Files, path: str, **chosen: int) -> dict[str, Any]:
    """Load the saved output of an earlier `quorate bench --json`, to compare the current run with it.

    `chosen` holds the parameters of the current run. Raises Failure if the file is invalid, or if the earlier run had
    different parameters.
    """
    try:
        document = json.loads(decode_text(files.read_bytes(path)))
    except OSError as error:
        raise Failure(f"cannot read {path}: {error.strerror}", USAGE) from None
    except ValueError:
        document = None
    if not isinstance(document, dict) or "rate_per_s" not in document:
        raise Failure(f"{path} is not a benchmark result: create one with `{command('bench')} --json > {path}`", USAGE)
    for key, value in chosen.items():
        if document.get(key) != value:
            raise Failure(f"{path} has {key} {document.get(key)}, but this run has {value}; use the same value", USAGE)
    return document


def ratios(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, float]:
    """Compare two benchmark results. Return {measurement name: value in `after` / value in `before`}."""
    both = {key: (before.get(key), now) for key, now in after.items() if key not in GIVEN}
    return {
        key: round(now / then, 3)
        for key, (then, now) in both.items()
        if isinstance(now, int | float) and isinstance(then, int | float) and then
    }


def lines_of(document: Mapping[str, Any], changes: Mapping[str, float]) -> Iterator[str]:
    """Yield the lines of the text report for the benchmark result `document`.

    `changes` maps each measurement's name to the ratio of its current value to its value in an earlier run. It is empty
    if no comparison was requested.
    """

    def shown(key: str, text: str) -> str:
        return f"{text} ({changes[key]:.2f} x)" if key in changes else text

    rate = shown("rate_per_s", f"{number(document['rate_per_s'])} acknowledged messages/s")
    yield f"{rate} of {document['size_bytes']} bytes, {document['in_flight']} in flight"
    yield "latency  " + "  ".join(
        shown(key, f"{key[:-3]} {document[key]} ms") for key in document if key.endswith("_ms")
    )
    parts = [("client_cpu_us", "this client"), ("broker_cpu_us", "all brokers")]
    known = [shown(key, f"{who} {document[key]} us") for key, who in parts if document[key] is not None]
    yield "CPU per message  " + "  ".join(known)
