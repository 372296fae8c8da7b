"""Header fields for incremental broker registration, a Quorate extension of REGISTER_BROKER.

A broker sends the version of its topic table, and the name server responds with the version that it now holds. From
then on the broker sends only the topics that changed since that version.

If the name server holds a different version than the broker assumes, it rejects the request and reports the version
that it holds. Apache RocketMQ's name servers report no version, so brokers always send them all topics.

A large table is sent in parts, each with the topics of one range of names, to a name server that has announced
`TAKES_PARTS`. That name server holds no version from the first part until it has the last.
"""

from __future__ import annotations

from typing import Final

from quorate.remoting.bodies import DataVersion

TOPICS_VERSION: Final = "topicsVersion"
"""The header field that holds the version of a broker's topic table.

In a request, it is the broker's current version. In a response, it is the version that the name server holds, or "" if
it holds none.
"""
TOPICS_SINCE: Final = "topicsSince"
"""The header field that makes a broker registration incremental.

Its value is an earlier version of the broker's topic table. The body lists only the topics changed since then.
"""
TOPICS_GONE: Final = "topicsGone"
"""Header field of an incremental registration that lists the deleted topics, separated by commas."""
TOPICS_AFTER: Final = "topicsAfter"
"""Header field of a registration in parts: this part has the topics after this name. It is empty in the first part."""
TOPICS_UNTIL: Final = "topicsUntil"
"""Header field of a registration in parts: this part has the topics up to this name. The last part lacks it."""
DROP_MISSING: Final = "dropMissing"
"""Header field of a registration whose Raft group leaves the routes of the topics that it no longer lists."""
TAKES_PARTS: Final = "takesParts"
"""Header field with which a name server's response to QUERY_DATA_VERSION says that it takes registrations in parts."""


def version_text(version: DataVersion) -> str:
    return f"{version.counter}.{version.timestamp}.{version.state_version}"
