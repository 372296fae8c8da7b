"""Throughput counters for GET_BROKER_RUNTIME_INFO, VIEW_BROKER_STATS_DATA and the Prometheus metrics.

Rates are computed from periodic samples. Broker totals are sampled every second. Counters per topic or group are
sampled every 10 s, 10 min and 1 h, for the minute, hour and day statistics.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable
from heapq import nlargest
from operator import methodcaller
from typing import Final, NamedTuple

from attrs import Factory, define, frozen

TOPIC_PUT_NUMS: Final = "TOPIC_PUT_NUMS"
TOPIC_PUT_SIZE: Final = "TOPIC_PUT_SIZE"
GROUP_GET_NUMS: Final = "GROUP_GET_NUMS"
GROUP_GET_SIZE: Final = "GROUP_GET_SIZE"
SEND_BACK_NUMS: Final = "SNDBCK_PUT_NUMS"
BROKER_PUT_NUMS: Final = "BROKER_PUT_NUMS"
BROKER_GET_NUMS: Final = "BROKER_GET_NUMS"
DEAD_LETTER_NUMS: Final = "DLQ_PUT_NUMS"

SAMPLE_FIELDS: Final = 4
COUNTED_WITH: Final = {TOPIC_PUT_SIZE: TOPIC_PUT_NUMS, GROUP_GET_SIZE: GROUP_GET_NUMS}
"""Maps the name of each statistic that counts bytes to the name of the matching statistic that counts messages.

Both statistics are stored in the same `Item`.
"""
ITEM_SAMPLE_S: Final = 10
SAMPLED_AT_ONCE: Final = 2_000
"""Maximum number of statistics keys sampled per call, to avoid blocking the event loop."""
ITEMS_MAX: Final = 100_000
"""Maximum number of keys (such as topic names) per statistic. Further keys are not counted.

Clients choose these names, so their number would otherwise be unbounded.
"""
SERIES_MAX: Final = 1_000
"""Maximum number of topics, groups or pairs of them that have a series of their own in one Prometheus metric."""

_BY_TOPIC_AND_GROUP: Final = (GROUP_GET_NUMS, SEND_BACK_NUMS, DEAD_LETTER_NUMS)
_DAY_MS: Final = 86_400_000


@frozen
class Snapshot:
    """One statistic over one period: its sum, its rate per second, and its average per operation (such as a pull)."""

    sum: int = 0
    tps: float = 0.0
    avgpt: float = 0.0


def _samples() -> array[float]:
    return array("d")


@define(eq=False)
class Item:
    """The counters for one key, such as a topic, and periodic samples of those counters.

    A sample is four consecutive numbers in a flat array: a timestamp, `value`, `times` (the number of operations) and
    `nbytes`. With thousands of topics, one Python object per sample would take most of a broker's memory.
    """

    value: int = 0
    times: int = 0
    nbytes: int = 0
    minute: array[float] = Factory(_samples)
    hour: array[float] = Factory(_samples)
    day: array[float] = Factory(_samples)


def _add_sample(samples: array[float], entry: tuple[float, int, int, int], interval_s: int, kept: int) -> None:
    """Append the sample `entry` to `samples`, and keep only the last `kept` samples. See `Item` for the format.

    If `samples` is empty, an all-zero sample from `interval_s` earlier is added first, so that a rate can be computed.
    """
    if not samples:
        samples.extend((entry[0] - interval_s, 0, 0, 0))
    samples.extend(entry)
    del samples[: -SAMPLE_FIELDS * kept]


def _summarize(samples: array[float], total_at: int, newest: array[float] | None = None) -> Snapshot:
    """Return how much a counter grew from the first sample to the last: in total, per second and per operation.

    Each sample holds several counters, and `total_at` is the index of the one to use. If `newest` is given, it is used
    as the last sample.
    """
    if not samples:
        return Snapshot()
    first, last = samples[:SAMPLE_FIELDS], newest or samples[-SAMPLE_FIELDS:]
    total, calls, seconds = int(last[total_at] - first[total_at]), int(last[2] - first[2]), last[0] - first[0]
    return Snapshot(total, total / seconds if seconds > 0 else 0.0, total / calls if calls else 0.0)


class RateMeter:
    """A counter with its rates over the last 10, 60 and 600 seconds."""

    __slots__ = ("_samples", "total")

    def __init__(self) -> None:
        self.total = 0
        self._samples: deque[tuple[float, int]] = deque(maxlen=601)

    def sample(self, now: float) -> None:
        self._samples.append((now, self.total))

    def rate(self, seconds: int) -> float:
        """Return the rate per second over the last `seconds`.

        As in RocketMQ, the rate is 0 until the meter has been running for that long.
        """
        samples = self._samples
        if len(samples) <= seconds:
            return 0.0
        newest_at, newest = samples[-1]
        oldest_at, oldest = samples[-1 - seconds]
        return (newest - oldest) / (newest_at - oldest_at) if newest_at > oldest_at else 0.0

    def text(self) -> str:
        """Format the 10, 60 and 600 second rates for GET_BROKER_RUNTIME_INFO."""
        return f"{self.rate(10)} {self.rate(60)} {self.rate(600)}"


class Totals(NamedTuple):
    """A number of messages and their size."""

    messages: int = 0
    nbytes: int = 0

    def plus(self, other: Totals) -> Totals:
        return Totals(self.messages + other.messages, self.nbytes + other.nbytes)

    def minus(self, other: Totals) -> Totals:
        return Totals(self.messages - other.messages, self.nbytes - other.nbytes)


def _totals_of(item: Item) -> Totals:
    return Totals(item.value, item.nbytes)


class CounterSeries:
    """Divides a statistic into at most `SERIES_MAX` named Prometheus counters and one for the rest.

    Prometheus takes any decrease of a counter for a restart, and any jump for traffic. So a key keeps its series once
    it has one, and no count ever moves between series. A deleted key's series stays until its place is needed.
    """

    def __init__(self, items: dict[str, Item]) -> None:
        self._items = items
        self._named: dict[str, tuple[Item, Totals]] = {}
        """For each named series, the key's counters and the amount to add to them."""
        self._dropped = Totals()
        """The sum of the last values of all dropped series."""
        self._has_unnamed = False
        """Whether a key found no place in the last call of `read`, so that it has been counted with the rest."""

    def read(self, total: Totals) -> tuple[dict[str, Totals], Totals]:
        """Return the value of each named series by key, and of the rest. `total` counts all keys since startup."""
        items, named = self._items, self._named
        deleted = []
        for key, (item, added) in named.items():
            current = items.get(key)
            if current is None:
                deleted.append(key)
            elif current is not item:  # the key was deleted and created again
                named[key] = current, added.plus(_totals_of(item))
        had_unnamed, self._has_unnamed = self._has_unnamed, False
        for key, item in items.items():
            if key in named:
                continue
            if len(named) >= SERIES_MAX:
                if not deleted:
                    self._has_unnamed = True
                    break
                gone, added = named.pop(deleted.pop())
                self._dropped = self._dropped.plus(added).plus(_totals_of(gone))
            named[key] = item, Totals().minus(_totals_of(item)) if had_unnamed else Totals()
        values = {key: added.plus(_totals_of(item)) for key, (item, added) in named.items()}
        in_named = Totals(sum(each.messages for each in values.values()), sum(each.nbytes for each in values.values()))
        return values, total.minus(self._dropped).minus(in_named)


class BrokerStats:
    """All throughput counters of one broker node. Call `sample` once a second."""

    def __init__(self, cluster: str, wall_ms: int) -> None:
        self.put = RateMeter()
        self.get_found = RateMeter()
        self.get_missed = RateMeter()
        self.get_total = RateMeter()
        self.transferred = RateMeter()
        self.put_bytes = 0
        self.put_failed = 0
        self.boot_ms = wall_ms
        self._items: dict[str, dict[str, Item]] = {
            name: {}
            for name in (
                TOPIC_PUT_NUMS,
                GROUP_GET_NUMS,
                SEND_BACK_NUMS,
                DEAD_LETTER_NUMS,
                BROKER_PUT_NUMS,
                BROKER_GET_NUMS,
            )
        }
        self._topic_put_nums = self._items[TOPIC_PUT_NUMS]
        self._group_get_nums = self._items[GROUP_GET_NUMS]
        self._broker_put = self._items[BROKER_PUT_NUMS].setdefault(cluster, Item())
        self._broker_get = self._items[BROKER_GET_NUMS].setdefault(cluster, Item())
        self._dead_letters = 0
        self._forgotten_get_bytes = 0
        """The bytes that were delivered from topics or to groups that have since been deleted."""
        self._stored = CounterSeries(self._topic_put_nums)
        self._delivered = CounterSeries(self._group_get_nums)
        self._dead = CounterSeries(self._items[DEAD_LETTER_NUMS])
        self._day = wall_ms // _DAY_MS
        self.put_this_morning = self.put_yesterday_morning = 0
        self.get_this_morning = self.get_yesterday_morning = 0
        self._next_item_sample = float("-inf")
        self._unsampled: list[Item] = []
        """The counters that still await their 10-second sample. `sample` spreads this work over several calls."""
        self._is_hourly = self._is_daily = False
        """Whether the counters in `_unsampled` are also due to be sampled for the hour and the day statistics."""
        self._item_samples = 0

    # -------------------------------------------------------------------------------------------------------- counting

    def count_put(self, topic: str, messages: int, nbytes: int) -> None:
        """Count `messages` messages, of `nbytes` bytes in total, as stored in `topic`."""
        self.put.total += messages
        self.put_bytes += nbytes
        self._broker_put.value += messages
        self._broker_put.times += 1
        item = self._topic_put_nums.get(topic) or self._new_item(self._topic_put_nums, topic)
        item.value += messages
        item.nbytes += nbytes
        item.times += 1

    def count_get(self, topic: str, group: str, messages: int, nbytes: int) -> None:
        """Count one pull that returned messages."""
        item = self.gets_of(topic, group)
        item.value += messages
        item.nbytes += nbytes
        item.times += 1
        self.count_found(1, messages)

    def gets_of(self, topic: str, group: str) -> Item:
        """Return the pull counters of a topic and group.

        The caller may keep the returned object until the topic or group is deleted.
        """
        key = f"{topic}@{group}"
        return self._group_get_nums.get(key) or self._new_item(self._group_get_nums, key)

    def count_found(self, pulls: int, messages: int) -> None:
        """Count `pulls` successful pulls, which together returned `messages` messages, in the broker-wide totals."""
        self.get_total.total += pulls
        self.get_found.total += pulls
        self.transferred.total += messages
        self._broker_get.value += messages
        self._broker_get.times += pulls

    def count_miss(self) -> None:
        """Count one pull that returned no messages."""
        self.get_total.total += 1
        self.get_missed.total += 1

    def count_send_back(self, topic: str, group: str) -> None:
        self._count_one(SEND_BACK_NUMS, topic, group)

    def count_dead_letter(self, topic: str, group: str) -> None:
        """Count a message of `topic` that was stored in the dead-letter topic of `group`."""
        self._dead_letters += 1
        self._count_one(DEAD_LETTER_NUMS, topic, group)

    def _count_one(self, name: str, topic: str, group: str) -> None:
        items = self._items[name]
        key = f"{topic}@{group}"
        item = items.get(key) or self._new_item(items, key)
        item.value += 1
        item.times += 1

    @staticmethod
    def _new_item(items: dict[str, Item], key: str) -> Item:
        item = Item()
        if len(items) < ITEMS_MAX:
            items[key] = item
        return item

    def forget_topic(self, *topics: str) -> None:
        for topic in (gone := set(topics)):
            self._topic_put_nums.pop(topic, None)
        self._forget(lambda key: key.partition("@")[0] in gone)

    def forget_group(self, group: str) -> None:
        self._forget(methodcaller("endswith", f"@{group}"))

    def _forget(self, is_gone: Callable[[str], bool]) -> None:
        for items in map(self._items.__getitem__, _BY_TOPIC_AND_GROUP):
            for key in list(filter(is_gone, items)):
                self._forgotten_get_bytes += items.pop(key).nbytes

    # -------------------------------------------------------------------------------------------------------- sampling

    def sample(self, now: float, wall_ms: int) -> None:
        """Take the samples that are due. `now` is monotonic seconds."""
        for meter in (self.put, self.get_found, self.get_missed, self.get_total, self.transferred):
            meter.sample(now)
        day = wall_ms // _DAY_MS
        if day != self._day:
            self._day = day
            self.put_yesterday_morning, self.put_this_morning = self.put_this_morning, self.put.total
            self.get_yesterday_morning, self.get_this_morning = self.get_this_morning, self.transferred.total
        if now >= self._next_item_sample and not self._unsampled:
            self._next_item_sample = now + ITEM_SAMPLE_S
            self._is_hourly = self._item_samples % 60 == 0
            self._is_daily = self._item_samples % 360 == 0
            self._item_samples += 1
            self._unsampled = [item for items in self._items.values() for item in items.values()]
        waiting = self._unsampled
        for item in waiting[-SAMPLED_AT_ONCE:]:
            entry = (now, item.value, item.times, item.nbytes)
            _add_sample(item.minute, entry, ITEM_SAMPLE_S, 7)
            if self._is_hourly or not item.hour:
                _add_sample(item.hour, entry, 600, 7)
            if self._is_daily or not item.day:
                _add_sample(item.day, entry, 3_600, 25)
        del waiting[-SAMPLED_AT_ONCE:]

    # --------------------------------------------------------------------------------------------------------- reading

    def view(self, name: str, key: str) -> tuple[Snapshot, Snapshot, Snapshot] | None:
        """Return the minute, hour and day values of the statistic `name` for `key`, such as a topic.

        Returns None if nothing was counted for `key`.
        """
        item, total_at = self._find(name, key)
        if item is None:
            return None
        newest = item.minute[-SAMPLE_FIELDS:]
        return (
            _summarize(item.minute, total_at),
            _summarize(item.hour, total_at, newest),
            _summarize(item.day, total_at, newest),
        )

    def minute_rate(self, name: str, key: str) -> float:
        """Return the last minute's rate per second of the statistic `name` for `key` (such as a topic), or 0.0."""
        item, total_at = self._find(name, key)
        return _summarize(item.minute, total_at).tps if item is not None else 0.0

    def recent_rate(self, name: str, key: str, now: float) -> float:
        """Return the rate per second of the statistic `name` for `key` over the last 10 to 20 seconds, or 0.0.

        Unlike `minute_rate`, this includes what was counted since the last sample. `now` is monotonic seconds.
        """
        item, total_at = self._find(name, key)
        if item is None:
            return 0.0
        since = item.minute[-2 * SAMPLE_FIELDS : -SAMPLE_FIELDS] or (now - ITEM_SAMPLE_S, 0, 0, 0)
        total = item.nbytes if name in COUNTED_WITH else item.value
        return (total - since[total_at]) / (now - since[0])

    def busiest_topics(self, count: int) -> list[str]:
        """Return up to `count` topics that have stored messages in the period of `recent_rate`, the busiest first."""
        value_at = 1 - 2 * SAMPLE_FIELDS
        recent = (
            (item.value - item.minute[value_at] if item.minute else item.value, topic)
            for topic, item in self._topic_put_nums.items()
        )
        return [topic for _messages, topic in nlargest(count, (each for each in recent if each[0] > 0))]

    def _find(self, name: str, key: str) -> tuple[Item | None, int]:
        """Look up the statistic `name` for `key`, such as a topic. Return (its `Item` or None, field index).

        An `Item` stores samples of several fields, and the index says which field holds this statistic.
        """
        counted_with = COUNTED_WITH.get(name)
        return self._items.get(counted_with or name, {}).get(key), 3 if counted_with else 1

    def stored_series(self) -> tuple[dict[str, Totals], Totals]:
        """Return the stored messages by topic, and those of the topics beyond `SERIES_MAX`."""
        return self._stored.read(Totals(self.put.total, self.put_bytes))

    def delivered_series(self) -> tuple[dict[str, Totals], Totals]:
        """Return the delivered messages by the key `topic@group`, and those of the keys beyond `SERIES_MAX`."""
        nbytes = self._forgotten_get_bytes + sum(item.nbytes for item in self._group_get_nums.values())
        return self._delivered.read(Totals(self.transferred.total, nbytes))

    def dead_letter_series(self) -> tuple[dict[str, Totals], Totals]:
        """Return the dead letters by the key `topic@group`, and those of the keys beyond `SERIES_MAX`."""
        return self._dead.read(Totals(self._dead_letters))

    def put_average_bytes(self) -> float:
        return self.put_bytes / self.put.total if self.put.total else 0.0
