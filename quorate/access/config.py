"""The access control settings of a broker or name server."""

from __future__ import annotations

from enum import Enum

from attrs import frozen


class AccessMode(Enum):
    """Whether a node checks signatures and permissions."""

    OFF = "off"
    AUDIT = "audit"
    """The node records the requests that it would reject, but serves them. Managing users needs an administrator."""
    ENFORCE = "enforce"


@frozen
class AccessConfig:
    """The [access] table of cluster.toml, as a node uses it."""

    mode: AccessMode = AccessMode.OFF
    admin_file: str | None = None
    """Path of the file with the first administrator's keys. Required unless the mode is OFF."""
    open_routes: bool = True
    """Whether name servers return routes and the list of brokers to clients without a valid signature."""
