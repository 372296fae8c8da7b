"""The cluster secret, with which nodes prove to each other that they belong to the cluster."""

from __future__ import annotations

from attrs import field, frozen


@frozen
class ClusterSecrets:
    """The secrets that a node knows. During a rotation there are two."""

    current: bytes | None = field(default=None, repr=False)
    """The secret that this node uses for its own proofs."""
    alternate: bytes | None = field(default=None, repr=False)
    """A second secret that this node accepts from other nodes."""

    @property
    def accepted(self) -> tuple[bytes, ...]:
        return tuple(secret for secret in (self.current, self.alternate) if secret is not None)
