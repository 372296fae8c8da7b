"""The delays that a broker measures (`dledger.health`), in the form that its peers and all tools read."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

CAUSES: Final = {"write": "disk writes", "sync": "disk syncs", "loop": "event loop", "network": "network"}
Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)] | None


class Health(msgspec.Struct, frozen=True, rename={cause: f"{cause}_seconds" for cause in CAUSES}):
    """A member's recent delays in seconds, as it reports them to peers and operators. None means unknown."""

    write: Seconds = None
    sync: Seconds = None
    loop: Seconds = None
    """How late the event loop runs a timer."""
    network: Seconds = None
    """How much longer than at best a full-sized message takes to a majority of the voters and back."""
    is_busy: bool = False
    """Whether the member has enough work to explain a delay of its event loop and its links."""
    is_slow: bool = False

    def delays(self, *, is_sync: bool = True) -> dict[str, float]:
        """Return the known delays that a send waits for, by cause. It waits for a sync only if `is_sync`."""
        found = {cause: getattr(self, cause) for cause in CAUSES if is_sync or cause != "sync"}
        return {cause: seconds for cause, seconds in found.items() if seconds is not None}
