"""The exceptions of the Raft core."""

from __future__ import annotations


class CoreError(Exception):
    """The base class of LocalError and RemoteError."""


class LocalError(CoreError):
    """The code that drives the Raft core passed it an invalid event or argument. The core's state is unchanged."""


class RemoteError(CoreError):
    """A peer violated the protocol, and its connection should be closed. No state was changed."""


class SafetyViolation(Exception):
    """An event contradicts the log or a Raft invariant. `Raft.step` catches this and returns the effect `Fatal`."""
