"""The contents of a client's heartbeat, and their limits, for both protocols."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from broker.consume.clients import ClientTable, bytes_of
from broker.consume.subscriptions import Subscription, validate_filter
from broker.service import Caller, ErrorCode, Failure
from broker.shares import user_of
from quorate import _limits
from quorate.remoting.codes import SQL92
from quorate.remoting.names import validate_size


class ClientInfo(NamedTuple):
    """The identity that a client reports in its heartbeats."""

    client_id: str
    language: str
    version: int


class ConsumerInfo(NamedTuple):
    """The part of a client's heartbeat that describes its membership in one consumer group."""

    group: str
    settings: tuple[str, str, str]
    """Consume type, message model and consume-from-where."""
    subscriptions: list[Subscription] | None
    """The member's subscriptions, or None to keep those of its previous heartbeat."""


def validate_client_id(client_id: str) -> str | None:
    return validate_size("the client id", len(client_id), _limits.CLIENT_ID_CHARS)


def validate_heartbeat(
    table: ClientTable, caller: Caller, client: ClientInfo, consumers: Sequence[ConsumerInfo], producers: Sequence[str]
) -> Failure | None:
    """Return a failure if the heartbeat exceeds a limit, or if it would add to a `table` that is full."""
    joined = table.groups_of(caller)
    wanted = ([consumer.group for consumer in consumers], producers)
    counts = [len({*own, *names}) for own, names in zip(joined, wanted, strict=True)]
    problem = validate_size("the connection", max(*counts, len(consumers)), _limits.CONNECTION_GROUPS, "groups")
    if problem := problem or next(filter(None, _problems(client, consumers, producers)), None):
        return Failure(ErrorCode.INVALID_ARGUMENT, problem)
    if table.shares.room(user_of(caller.principal), _limits.CLIENT_TABLE_BYTES):
        return None
    if counts == [len(own) for own in joined] and not any(_grows(table, client, each) for each in consumers):
        return None
    return Failure(
        ErrorCode.OVERLOADED,
        f"[OVERLOAD]this broker's clients and subscriptions are at the limit of {_limits.CLIENT_TABLE_BYTES} bytes: "
        "close unused clients",
    )


def _problems(client: ClientInfo, consumers: Sequence[ConsumerInfo], producers: Sequence[str]) -> Iterator[str | None]:
    subscriptions = [each for consumer in consumers for each in consumer.subscriptions or ()]
    yield validate_client_id(client.client_id)
    yield validate_size("the heartbeat", len(subscriptions), _limits.HEARTBEAT_SUBSCRIPTIONS, "subscriptions")
    for what, names in (
        ("the language", [client.language]),
        ("a producer group's name", producers),
        ("a consumer's setting", [setting for consumer in consumers for setting in consumer.settings]),
        ("a subscribed topic's name", [each.topic for each in subscriptions]),
        ("a filter's type", [each.expression_type for each in subscriptions]),
    ):
        yield validate_size(what, max(map(len, names), default=0), _limits.NAME_CHARS)
    yield validate_filter(max((each.expression for each in subscriptions), key=len, default=None))
    for consumer in consumers:
        chars = sum([len(each.expression) for each in consumer.subscriptions or ()])
        if chars < _limits.GROUP_TAGS:
            continue  # the usual case, in which neither limit can be reached
        yield validate_size("the set of filters of one consumer group", chars, _limits.GROUP_FILTER_CHARS)
        tags = sum(each.expression.count("||") + 1 for each in consumer.subscriptions or ())
        yield validate_size("the set of filters of one consumer group", tags, _limits.GROUP_TAGS, "tags")
    sql92 = {each.expression for each in subscriptions if each.expression_type == SQL92}
    yield validate_size("the heartbeat", len(sql92), _limits.HEARTBEAT_SQL92_FILTERS, "SQL92 filters")
    yield validate_size("the set of SQL92 filters", sum(map(len, sql92)), _limits.HEARTBEAT_SQL92_CHARS)


def _grows(table: ClientTable, client: ClientInfo, consumer: ConsumerInfo) -> bool:
    group = table.consumer_group(consumer.group)
    known = {} if group is None else group.reported.get(client.client_id, {})
    return bytes_of(consumer.subscriptions or ()) > bytes_of(known.values())
