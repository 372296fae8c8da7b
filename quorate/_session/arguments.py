"""Validates and normalizes the arguments of the public API.

Unambiguous values are converted, such as a number used as a key. Everything else raises InvalidArgument.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Literal, TypedDict, cast

from quorate._session.filters import Filter, Sql
from quorate.errors import InvalidArgument
from quorate.remoting.allocation import STRATEGIES, Strategy, average
from quorate.remoting.attributes import Declared
from quorate.remoting.message import PROPERTY_TIMER_DELAY_MS, PROPERTY_TIMER_DELIVER_MS, Message, MessageQueue
from quorate.runtime.delay_levels import LONGEST_DAYS

Body = bytes | bytearray | memoryview | str
"""A message body. A `str` is sent as UTF-8."""
Text = str | int
"""A name, key or tag. An `int` is converted to its decimal string."""
Start = Literal["last", "first", "latest", "earliest"] | int | datetime
Attributes = Mapping[str, str | bool | float | None]
"""Changes of the attributes of a topic or consumer group, by name. None restores an attribute's default."""
Time = datetime | int
"""A point in time. An `int` is a Unix time in milliseconds."""

DELAYS_S = (1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200)
"""Durations of delay levels 1 to 18 with RocketMQ's default broker settings."""

INVISIBLE_S = 30.0
MAX_PAUSE_S = 3_600.0
LONGEST_INVISIBLE_S = 43_200
"""The longest time for which a popped message can be hidden: 12 hours, as in RocketMQ's brokers."""

_STARTS: dict[object, Literal["last", "first"]] = {
    "last": "last",
    "latest": "last",
    "first": "first",
    "earliest": "first",
}


def addresses_of(given: object) -> list[str]:
    """Return the name server argument, a string or several strings, as a list."""
    several = (
        [given] if isinstance(given, str) else _each('name servers must be "host:port", or a list of those', given)
    )
    return [text_of("the address of a name server", each) for each in several]


def body_of(given: object) -> bytes:
    if isinstance(given, bytes):
        return given
    if isinstance(given, str):
        return encoded(given)
    if isinstance(given, bytearray | memoryview):
        return bytes(given)
    raise InvalidArgument(f"a body must be bytes or text, not {_kind(given)}")


def encoded(text: str) -> bytes:
    """Encode text as UTF-8. Raises InvalidArgument for a lone surrogate."""
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        wrong = text[error.start]
        raise InvalidArgument(f"{wrong!r} is a lone surrogate and cannot be sent as text: pass bytes") from error


def text_of(what: str, given: object) -> str:
    """Return a name, key or tag as a string. `what` names the argument in the error message."""
    if isinstance(given, str):
        return given
    if isinstance(given, int) and not isinstance(given, bool):
        return str(given)
    raise InvalidArgument(f"{what} must be text, not {_kind(given)}")


def concurrency_of(given: object) -> int:
    """Validate the number of concurrent handlers, which must be at least 1."""
    if isinstance(given, int) and given >= 1:
        return given
    raise InvalidArgument(f"concurrency must be a whole number of at least 1, not {given!r}")


def keys_of(key: object, keys: object) -> list[str]:
    """Combine the `key` and `keys` arguments into one list. `keys` may also be a single key."""
    if keys == ():
        return [] if key is None or key == "" else [text_of("a key", key)]
    several = [keys] if isinstance(keys, str | int) else _each("keys must be a list of strings", keys)
    given = [*([] if key is None or key == "" else [key]), *several]
    return [text_of("a key", each) for each in given]


def message_of(given: object) -> Message:
    """Convert one element of a batch to a Message. The caller may have passed a Message or only a body."""
    if isinstance(given, Message):
        given.body = body_of(given.body)
        return given
    return Message(topic="", body=body_of(given), properties={})


def messages_of(given: object) -> list[Message]:
    return [message_of(each) for each in _each("a batch must be a list of messages", given)]


def filters_of(topic: object, expression: object) -> dict[str, Filter]:
    """Return {topic name: filter}.

    If `topic` is a name or a list of names, each gets the filter `expression`. `topic` may also be a mapping that gives
    each name its own filter.
    """
    if isinstance(topic, Mapping):
        return {text_of("a topic", name): _filter_of(each) for name, each in topic.items()}
    names = [topic] if isinstance(topic, str | int) else _each("a topic must be a name, or a list of names", topic)
    return {text_of("a topic", name): _filter_of(expression) for name in names}


def _filter_of(given: object) -> Filter:
    if isinstance(given, str | Sql):
        return given
    return " || ".join(text_of("a tag", tag) for tag in _each('a filter must be text such as "new || paid"', given))


def start_of(given: object) -> Literal["last", "first"] | int:
    """Return a new consumer group's start position: "first", "last" or a Unix time in milliseconds."""
    if isinstance(given, datetime):
        return int(given.timestamp() * 1000)
    if isinstance(given, int) and not isinstance(given, bool):
        return given
    if isinstance(given, str) and given in _STARTS:
        return _STARTS[given]
    raise InvalidArgument(
        f'start must be "latest", "earliest", a datetime or milliseconds since 1970 as a whole number, not {given!r}'
    )


def ms_of(what: str, given: Time) -> int:
    """Return the argument named `what` as a Unix time in milliseconds."""
    if isinstance(given, datetime):
        return int(given.timestamp() * 1000)
    if isinstance(given, int) and not isinstance(given, bool):
        return given
    raise InvalidArgument(f"{what} must be a datetime, or milliseconds since 1970, not {given!r}")


def attributes_of(declared: Declared, given: Attributes, own: Mapping[str, str]) -> dict[str, str]:
    """Validate the changes `given`, and return them with those in `own` as RocketMQ's patch: +name or -name to text."""
    if not isinstance(given, Mapping):
        raise InvalidArgument(f"attributes must be a mapping from names to values, not {_kind(given)}")
    known = {each.name: each for each in declared}
    patch = {name if name[:1] in "+-" else f"+{name}": text for name, text in own.items() if name not in given}
    for name, value in given.items():
        if name not in known:
            raise InvalidArgument(f"there is no attribute {name!r}: use {', '.join(known)}")
        attribute, text = known[name], str(value).lower() if isinstance(value, bool) else str(value)
        text = f"{Decimal(text):f}" if isinstance(value, float) else text  # without an exponent
        if value is not None and attribute.parse(text) is None:
            reason = f" ({attribute.limitation})" if attribute.limitation else ""
            raise InvalidArgument(f"{name} must be {attribute.values_text}, not {value!r}{reason}")
        patch |= {f"-{name}": ""} if value is None else {f"+{name}": text}
    return patch


def strategy_of(given: str | Strategy | None, *, broadcast: bool, pop: bool) -> Strategy:
    """Return the allocation strategy that is given as a function, or by the name of a built-in one."""
    if broadcast and pop:
        raise InvalidArgument("broadcast gives a message to every member, and pop to one: choose one of them")
    if given is not None and (broadcast or pop):
        raise InvalidArgument("with broadcast or pop, every member reads every queue: leave out strategy")
    if given is None:
        return average
    if callable(given):
        return partial(_checked_allocation, given)
    named = {each.__name__: each for each in STRATEGIES.values()}
    if isinstance(given, str) and given in named:
        return named[given]
    raise InvalidArgument(f"strategy must be {', '.join(named)} or a function, not {given!r}")


def _checked_allocation(
    strategy: Strategy, client_id: str, queues: Sequence[MessageQueue], members: Sequence[str]
) -> list[MessageQueue]:
    mine = strategy(client_id, queues, members)
    if not isinstance(mine, Collection) or not set(mine) <= set(queues):
        raise InvalidArgument(f"a strategy must return a list of some of the queues that it gets, not {mine!r:.200}")
    return list(mine)


def level_of(delay: object) -> int:
    """Return the lowest delay level that lasts at least `delay`, given in seconds or as a timedelta.

    If no level is long enough, the result is one more than the highest.
    """
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    if isinstance(seconds, int | float) and 0 <= seconds <= LONGEST_DAYS * 86_400:
        return 1 + bisect_left(DELAYS_S, seconds)
    raise InvalidArgument(f"a delay must be 0 to {LONGEST_DAYS} days, in seconds or as a timedelta, not {delay!r}")


class Mode(TypedDict):
    """The arguments of `Inbox` that depend on the way of consuming."""

    orderly: bool
    broadcast: bool
    by_key: bool
    strategy: Strategy
    invisible_s: float | None
    max_pause_s: float
    backoff: tuple[float, ...]


def mode_of(
    order_by: object,
    orderly: bool,
    pop: bool,
    broadcast: bool,
    strategy: str | Strategy | None,
    invisible_time: object,
    max_pause: object,
    backoff: object,
) -> Mode:
    """Validate those arguments of `subscribe` that only some ways of consuming have."""
    by_key = order_by is not None
    if by_key and order_by != "key":
        raise InvalidArgument(f'order_by must be "key", not {order_by!r}: send the messages with an order_key')
    if by_key and (other := "pop" if pop else "orderly" if orderly else "broadcast" if broadcast else ""):
        raise InvalidArgument(f'order_by="key" is a way of consuming of its own: leave out {other}')
    if backoff is not None and broadcast and not orderly:
        raise InvalidArgument("a broadcast skips a failed message: add orderly=True, or leave out backoff")
    return Mode(
        orderly=orderly,
        broadcast=broadcast,
        by_key=by_key,
        strategy=strategy_of(strategy, broadcast=broadcast, pop=pop),
        invisible_s=invisible_time_of(invisible_time, pop=pop or by_key),
        max_pause_s=pop_time_of("max_pause", max_pause, MAX_PAUSE_S, pop=pop or by_key),
        backoff=backoff_of(backoff),
    )


def backoff_of(given: object) -> tuple[float, ...]:
    """Validate the `backoff` argument, one delay or several, and return the delays in seconds."""
    if given is None:
        return ()
    rule = "backoff must be a delay in seconds, or a list of them"
    delays = [given] if isinstance(given, int | float | timedelta) else _each(rule, given)
    if not delays:
        raise InvalidArgument(f"{rule}, not an empty list")
    for delay in delays:
        level_of(delay)
    return tuple(each.total_seconds() if isinstance(each, timedelta) else cast(float, each) for each in delays)


def handler_timeout_of(given: object) -> float | None:
    """Validate the `timeout` of a handler, and return it in seconds."""
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if seconds is None or (isinstance(seconds, int | float) and seconds > 0):
        return seconds
    raise InvalidArgument(f"timeout must be a number of seconds above 0, or a timedelta, not {given!r}")


def invisible_time_of(given: object, *, pop: object) -> float | None:
    """Validate the `invisible_time` argument and return it in seconds, or None if `pop` is False."""
    seconds = pop_time_of("invisible_time", given, INVISIBLE_S, pop=pop)
    return seconds if pop else None


def pop_time_of(name: str, given: object, default: float, *, pop: object) -> float:
    """Validate the argument `name`, a time that only POP mode and order by key have, and return it in seconds."""
    if given is None:
        return default
    if not pop:
        raise InvalidArgument(f'{name} is for messages that are popped: add pop=True, or order_by="key"')
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if isinstance(seconds, int | float) and 1 <= seconds <= LONGEST_INVISIBLE_S:
        return float(seconds)
    raise InvalidArgument(f"{name} must be 1 to {LONGEST_INVISIBLE_S} seconds, or a timedelta, not {given!r}")


def due_of(delay: object, at: object) -> tuple[str, str]:
    """Return the (name, value) of the message property that schedules delivery.

    The time is either relative (`delay`) or absolute (`at`).
    """
    if at is None:
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
        if isinstance(seconds, int | float) and 0 <= seconds < math.inf:
            return PROPERTY_TIMER_DELAY_MS, str(math.ceil(seconds * 1000))
        raise InvalidArgument(f"a delay must be seconds from now, or a timedelta, not {delay!r}")
    if delay is not None:
        raise InvalidArgument("delay and at both set the delivery time: give only one of them")
    if isinstance(at, datetime):
        return PROPERTY_TIMER_DELIVER_MS, str(math.ceil(at.timestamp() * 1000))
    raise InvalidArgument(f"at must be a datetime, not {at!r}: for seconds from now, use `delay`")


def _each(rule: str, given: object) -> Sequence[object]:
    if isinstance(given, Iterable) and not isinstance(given, str | bytes | bytearray | memoryview | Mapping):
        return list(given)
    raise InvalidArgument(f"{rule}, not {_kind(given)}")


def _kind(given: object) -> str:
    return "None" if given is None else type(given).__name__


def path_of(name: str, given: object) -> str | None:
    """Convert the optional argument `name`, a string or a path object, to a string. Raises InvalidArgument."""
    path = given.__fspath__() if hasattr(given, "__fspath__") else given
    if path is not None and (not isinstance(path, str) or "\n" in path):  # never quote it: it may be a private key
        raise InvalidArgument(f"{name} must be the path of a file")
    return path
