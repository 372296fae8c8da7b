"""The Prometheus metrics of access control, which brokers and name servers share."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from quorate.access.audit import LINES_PER_WINDOW
from quorate.access.config import AccessMode
from quorate.runtime.exposition import Labels, by_label, counters, gauge, one_of

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from quorate.access.control import AccessControl


def access_families(access: AccessControl, labels: Labels) -> Iterator[Metric]:
    """Yield the access control metrics.

    They contain no user names or addresses. To get those, send an ACCESS_DESCRIBE request.
    """
    modes = AccessMode.__members__
    yield one_of("quorate_access_mode", "Access control mode in force.", labels, "mode", modes, access.mode.name)
    if not access.is_on:
        return
    version = -1 if access.table is None else access.table.version
    yield gauge("quorate_access_table_version", "Version of the access table, or -1 without one.", labels, version)
    text = "Rejected requests, requests that audit mode would reject, and administrative changes, since startup."
    events = by_label({outcome: access.audit.totals[outcome] for outcome in LINES_PER_WINDOW})
    yield counters("quorate_access_events", text, labels, ["outcome"], events)
