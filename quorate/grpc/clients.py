"""Lists what the servers assume about RocketMQ's gRPC client in each language.

The rows follow the sources of Java 5.0.7 to 5.2.2, Go 5.1.4, Python 5.1.1 and 5.1.2, Node 1.0.8, C# 5.2.1,
C++ 5.1.1 and Rust 5.0.0. No other module tests a client's language.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

# Values of the header `x-mq-language`.
JAVA: Final = "JAVA"
GO: Final = "GO"
PYTHON: Final = "PYTHON"
NODE: Final = "HTTP"
DOTNET: Final = "DOTNET"
CPP: Final = "CPP"
RUST: Final = "RUST"


class Traits(NamedTuple):
    """The behaviour of one client. The defaults apply to an unknown language."""

    dials: Literal["any", "first", "all"] = "any"
    """Which addresses of a list it uses: any that is up, only the first, or all in turn, even those that are down."""
    adds_brackets: bool = False
    """Whether it can join a bare IPv6 address and a port."""
    needs_list_scheme: bool = False
    """Whether it takes a list for one host name, unless the first host begins with `ipv4:` or `ipv6:`."""
    needs_relay: bool = False
    """Whether its name server must relay all its calls, because it can neither fail over nor refresh a route."""
    verifies_name: bool = False
    """Whether it compares a TLS certificate with the target's name, which a list of addresses does not have."""
    overtakes_failed: bool = False
    """Whether it consumes the rest of an ordered batch while a failed message waits for its retry."""
    bounds_receives: bool = False
    """Whether its push consumer takes the size of a receive from the broker, and limits it to its free cache."""
    acks_in_background: bool = False
    """Whether its unordered push consumer goes on without the response to an acknowledgement. Go's threads wait."""
    needs_exponential_backoff: bool = False
    """Whether it ignores a list of retry delays. Python in turn understands only the list."""
    has_one_loop: bool = False
    """Whether its push consumer sends the next receive for a queue only after the previous one has ended."""
    keeps_cut_response: bool = False
    """Whether it takes the first messages of a receive for the whole response, if the call fails after them."""
    drops_responses: bool = False
    """Whether it discards the response to a receive from a queue that is no longer assigned to it."""
    rejects_large_messages: bool = False
    """Whether it fails a receive that has a message of over 4 MiB, and its next one does not show that."""
    rejects_corrupt_bodies: bool = False
    """The same for a compressed body that it cannot decompress."""
    reopens_stream_late: bool = False
    """Whether it needs minutes to reopen a lost Telemetry stream, and keeps one for each set of endpoints."""
    needs_stream_status: bool = False
    """Whether its start fails only on a status message. After a gRPC error alone, it reconnects forever."""


CLIENTS: Final = {
    JAVA: Traits(adds_brackets=True, bounds_receives=True, acks_in_background=True, has_one_loop=True),
    GO: Traits(
        adds_brackets=True, overtakes_failed=True, bounds_receives=True, has_one_loop=True, reopens_stream_late=True
    ),
    PYTHON: Traits(verifies_name=True, reopens_stream_late=True),
    NODE: Traits(
        needs_list_scheme=True,
        verifies_name=True,
        bounds_receives=True,
        needs_exponential_backoff=True,
        has_one_loop=True,
        needs_stream_status=True,
    ),
    DOTNET: Traits(
        dials="first",
        overtakes_failed=True,
        bounds_receives=True,
        rejects_large_messages=True,
        rejects_corrupt_bodies=True,
    ),
    CPP: Traits(verifies_name=True, has_one_loop=True, keeps_cut_response=True, drops_responses=True),
    RUST: Traits(dials="all", needs_relay=True, overtakes_failed=True, rejects_large_messages=True),
}
_UNKNOWN: Final = Traits()


def traits_of(language: str) -> Traits:
    """Return the row for a value of the header `x-mq-language`."""
    return CLIENTS.get(language, _UNKNOWN)
