"""The delays that a broker measures (`dledger.health`), in the form that its peers and all tools read."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

CAUSES: Final = {"write": "disk writes", "sync": "disk syncs", "loop": "event loop", "network": "network"}
NOTABLE_SECONDS: Final = {"write": 0.010, "sync": 0.500, "loop": 0.025, "network": 0.010}
"""The delays from which tools name a cause, even if the other members are no better."""
FROM_LOAD: Final = ("loop", "network")
"""The delays that a busy member has without any fault."""
Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)] | None


class Health(msgspec.Struct, frozen=True, rename={cause: f"{cause}_seconds" for cause in (*CAUSES, "commit")}):
    """A member's recent delays in seconds, as it reports them to peers and operators. None means unknown."""

    write: Seconds = None
    sync: Seconds = None
    loop: Seconds = None
    """How late the event loop runs a timer."""
    network: Seconds = None
    """How much longer than at best a full-sized message takes to a majority of the voters and back."""
    is_busy: bool = False
    """Whether the member has enough work to explain a delay of its event loop and its links."""
    is_alert: bool = False
    """Whether the member has just noticed a delay. All members then sample more often, to stay comparable."""
    is_slow: bool = False
    commit: Seconds = None
    """How long a commit would take if the member led, with the delays of the other voters and their distance."""

    def delays(self, *, is_sync: bool = True) -> dict[str, float]:
        """Return the known delays that a send waits for, by cause. It waits for a sync only if `is_sync`."""
        found = {cause: getattr(self, cause) for cause in CAUSES if is_sync or cause != "sync"}
        return {cause: seconds for cause, seconds in found.items() if seconds is not None}

    @property
    def causes(self) -> list[str]:
        """The causes that deserve an operator's attention. A slow member has at least one, if any delay is known."""
        ratios = {cause: seconds / NOTABLE_SECONDS[cause] for cause, seconds in self.delays().items()}
        notable = [cause for cause in ratios if ratios[cause] >= 1 and not (self.is_busy and cause in FROM_LOAD)]
        return notable or sorted(ratios, key=ratios.__getitem__, reverse=True)[: self.is_slow]

    @property
    def text(self) -> str:
        """All delays, such as "disk writes 20.0 ms, disk syncs unknown, ..."."""
        known = {cause: f"{seconds * 1000:,.1f} ms" for cause, seconds in self.delays().items()}
        return ", ".join(f"{name} {known.get(cause, 'unknown')}" for cause, name in CAUSES.items())
