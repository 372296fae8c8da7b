"""The result of one simulated run, whether it simulated only the Raft core or whole brokers."""

from __future__ import annotations

import re
from collections.abc import Mapping

from attrs import asdict, field, frozen


@frozen(kw_only=True)
class SeedResult:
    """The outcome and counters of one run. `violation` is None if all invariants held."""

    engine: str
    seed: int
    violation: str | None
    at_seconds: float
    """The virtual time of the violation, or of the end of the run."""
    plan: str
    trace_hash: str
    counts: Mapping[str, int]
    reached: Mapping[str, int] = field(factory=dict)
    faults_by_kind: Mapping[str, int] = field(factory=dict)
    trace: tuple[str, ...] = ()
    standing: tuple[str, ...] = ()
    """A description of each node's final state. Filled in only if the caller asked to stop the run at a given virtual
    time (`until`)."""

    @property
    def ok(self) -> bool:
        return self.violation is None

    @property
    def violation_class(self) -> str:
        """The violation text without numbers and node names, used to tell whether two runs fail in the same way."""
        return "" if self.violation is None else violation_class(self.violation)

    @property
    def reproduction(self) -> str:
        """The command that reruns this seed."""
        return f"quorate chaos replay {self.seed} --trace{' --full' if self.engine == 'full' else ''}"

    def to_json(self) -> dict[str, object]:
        fields: dict[str, object] = asdict(self)
        del fields["counts"]
        for name in ("trace", "standing"):
            if not fields[name]:
                del fields[name]
        return {"ok": self.ok, **fields, **self.counts}


def violation_class(violation: str) -> str:
    """Normalize an invariant violation's message, so that failures of the same kind give the same string.

    The message is cut off at its second colon, and numbers and node names are replaced with "#".
    """
    head = ":".join(violation.split(":")[:2])
    return re.sub(r"\bn?\d+\b", "#", head)
