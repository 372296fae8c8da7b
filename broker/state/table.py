"""Base classes of the broker's replicated tables.

The leader must validate new proposals against changes that are not committed yet. So a table can keep pending changes
next to its committed state. A log entry changes such a table in these steps:

- `stage` records the entry's changes as pending when the entry is appended to the log.
- `apply` moves the changes to the committed state.
- `discard` undoes the changes if the entry is truncated. The newest entry is discarded first.

Followers stage entries just as the leader does. So every node knows the pending changes, and no node has to rescan its
log after a truncation.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableMapping
from functools import lru_cache
from itertools import repeat, starmap
from typing import Any, Final, Protocol

import msgspec
from attrs import frozen

from broker.errors import InvariantBroken
from quorate.remoting.bodies import DataVersion
from quorate.remoting.names import validate_size
from quorate.remoting.paging import SortedNames
from quorate.runtime.boundaries import FailStop


class _PendingChange:
    def __enter__(self) -> None:
        return None

    def __exit__(self, _type: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, Exception) and not isinstance(error, FailStop):
            raise InvariantBroken(f"a change to pending state was interrupted by {error!r}") from error


PENDING_CHANGE: Final = _PendingChange()
"""Encloses the steps of a change to pending state. An exception between them stops the node, not only the request.

Validate and encode before the block, so that no input can raise an exception inside it.
"""


def nothing(*_arguments: Any) -> None:
    """Do nothing. This is the default for the callbacks of an `Operation`."""


@frozen
class Operation:
    """The callbacks with which one table handles one kind of log operation.

    `stage` runs when the operation is appended to the log, `apply` when it is committed, and `discard` if it is
    truncated. Each receives the operation's arguments.
    """

    stage: Callable[..., object] = nothing
    apply: Callable[..., object] = nothing
    """Called on commit with the log entry's term, followed by the operation's arguments.

    The callback must use this term. The node's current term can differ between replicas.
    """
    discard: Callable[..., object] = nothing
    applied: Callable[..., object] = nothing
    """Called after every table has applied the operation, to notify listeners."""
    apply_run: Callable[[int, list[Any]], object] = nothing
    """Instead of `apply`, for a table that must be scanned: gets the arguments of consecutive operations of this kind.

    It is called before `apply` of the first of them.
    """
    has_timestamp: bool = False
    """If true, the leader appends its wall-clock time to the operation's arguments when it proposes the operation."""


def deletions(remove: Callable[[int, Collection[str]], None]) -> dict[str, Operation]:
    """Return the operations that call `remove(0, groups)` and `remove(1, topics)`, for keys that begin so."""
    return {
        "group_del": Operation(apply=lambda _term, name, _clean, _wall_ms: remove(0, {name})),
        "topic_del": Operation(apply_run=lambda _term, run: remove(1, {name for name, _wall_ms in run})),
    }


class Cleanup:
    """Runs the work that the deletion of a topic or consumer group leaves for later."""

    def __init__(self) -> None:
        self.for_each: Callable[[range, Callable[[int], Any]], object] = lambda items, call: list(map(call, items))
        """Makes a call for each number. A broker spreads the calls over many passes of its event loop."""

    def later(self, call: Callable[[], None]) -> None:
        """Call a function in a later pass, and perhaps again. `for_each` would make a single call at once."""
        self.for_each(range(2), lambda _number: call())

    def free[T](self, removed: list[T], at_once: int, forget: Callable[[T], object] = nothing) -> None:
        """Release the items of a list, `at_once` in each call, after passing each to `forget`."""

        def free_some(_number: int) -> None:
            for item in removed[-at_once:]:
                forget(item)
            del removed[-at_once:]

        self.for_each(range(math.ceil(len(removed) / at_once)), free_some)


class ReplicatedTable(Protocol):
    """A table that is derived from the Raft log alone, and is therefore the same on every node."""

    def operations(self) -> Mapping[str, Operation]:
        """Return this table's handlers, keyed by the name of the log operation.

        A table may also handle another table's operation. For example, the offset table handles the deletion of a
        topic.
        """

    def snapshot(self) -> Any:
        """Return a copy of the committed state as plain values or `LazyRows`, for a checkpoint."""

    def restore(self, snapshot: Any) -> None:
        """Replace the table's state with a snapshot, and drop its pending changes.

        `snapshot` is None if the checkpoint does not contain this table. The table is then empty.
        """


def released[T](items: Iterable[T]) -> Iterator[T]:
    """Iterate over the present items, and keep none that has been read.

    A snapshot may be the last to refer to the rows of a deleted topic, and would otherwise free them all in one step.
    """
    rest = deque(items)
    return map(deque.popleft, repeat(rest, len(rest)))


def released_items[K, V](table: Mapping[K, V]) -> Iterator[tuple[K, V]]:
    return zip(released(table), released(table.values()), strict=True)


@frozen
class LazyRows:
    """A large list of a checkpoint, whose items exist only while they are encoded or restored. It can be read once."""

    length: int
    rows: Iterator[Any]
    are_small: bool = False
    """Whether many rows may be encoded in one step."""

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Any]:
        return self.rows

    @staticmethod
    def of[K, V](table: Mapping[K, V], row: Callable[[K, V], Any]) -> LazyRows:
        """Return `row(key, value)` for each present item of a table whose values are replaced, and never modified."""
        return LazyRows(len(table), starmap(row, released_items(table)))


class Partitions[P, K, V](dict[P, dict[K, V]]):
    """Rows in partitions, each of which is dropped or saved as a whole. Change rows only through `writable`."""

    __slots__ = ("_unshared",)

    def __init__(self) -> None:
        self._unshared: dict[P, dict[K, V]] = {}

    def writable(self, name: P) -> dict[K, V]:
        """Return a partition to change. It is created if it is missing, and copied if a snapshot has it too."""
        rows = self._unshared.get(name)
        if rows is None:
            rows = self[name] = self._unshared[name] = self.get(name, {}).copy()
        return rows

    def drop(self, name: P) -> Mapping[K, V]:
        self._unshared.pop(name, None)
        return self.pop(name, {})

    def remove(self, name: P, key: K) -> None:
        """Delete a row, and its partition if that has no other."""
        rows = self.writable(name)
        del rows[key]
        if not rows:
            self.drop(name)

    def share(self) -> Mapping[P, Mapping[K, V]]:
        """Return the present rows for a snapshot, without copying any."""
        self._unshared = {}
        return dict(self)


class QueueRows[V](MutableMapping[tuple[str, str, int], V]):
    """Rows by (group, topic, queue id). A deletion or a snapshot does not visit each queue of a wide topic.

    Values are replaced, and never modified. Iterating yields the rows that exist at its start.
    """

    __slots__ = ("_parts",)

    def __init__(self) -> None:
        self._parts: Partitions[tuple[str, str], int, V] = Partitions()

    def __bool__(self) -> bool:
        return bool(self._parts)

    def __len__(self) -> int:
        return sum(map(len, self._parts.values()))

    def __contains__(self, key: Any) -> bool:
        return key[2] in self._parts.get(key[:2], ())

    def __getitem__(self, key: tuple[str, str, int]) -> V:
        return self._parts[key[:2]][key[2]]

    def get(self, key: tuple[str, str, int], default: Any = None) -> V | Any:
        rows = self._parts.get(key[:2])
        return default if rows is None else rows.get(key[2], default)

    def __setitem__(self, key: tuple[str, str, int], value: V) -> None:
        self._parts.writable(key[:2])[key[2]] = value

    def __delitem__(self, key: tuple[str, str, int]) -> None:
        self._parts.remove(key[:2], key[2])

    def __iter__(self) -> Iterator[tuple[str, str, int]]:
        return (key for key, _value in self.present())

    def present(self) -> Iterator[tuple[tuple[str, str, int], V]]:
        """Return the present keys and values. Each partition is listed only when it is reached."""
        parts = self._parts.share()
        rows = zip(list(parts), map(released_items, released(parts.values())), strict=True)
        return (((*name, queue_id), value) for name, items in rows for queue_id, value in items)

    def by_reader(self) -> Mapping[tuple[str, str], Mapping[int, V]]:
        """Return the rows by (group, topic) and queue id."""
        return self._parts

    def remove(self, part: int, names: Collection[str]) -> dict[tuple[str, str], Mapping[int, V]]:
        """Remove and return the rows of the groups (`part` 0) or topics (1) with these names."""
        return {name: self._parts.drop(name) for name in [name for name in self._parts if name[part] in names]}

    def lazy(self, row: Callable[[tuple[str, str, int], V], Any]) -> LazyRows:
        """Return `row(key, value)` for each present row."""
        return LazyRows(len(self), starmap(row, self.present()))


@lru_cache(maxsize=4_096)
def shared(text: str) -> str:
    """Return a recent equal string, so that rows do not each keep a copy."""
    return text


def materialized(snapshot: Any) -> Any:
    """Return a snapshot, or a dict of snapshots, with lists in the place of `LazyRows`."""
    if isinstance(snapshot, dict):
        return {key: materialized(value) for key, value in snapshot.items()}
    return list(snapshot) if isinstance(snapshot, LazyRows) else snapshot


class PendingTable[K, V]:
    """A mapping whose changes stay pending until their log entry is committed. Setting a key to None deletes it."""

    __slots__ = ("_pending", "committed")

    def __init__(self) -> None:
        self.committed: dict[K, V] = {}
        self._pending: dict[K, deque[V | None]] = {}

    def get(self, key: K) -> V | None:
        """Return the committed value of `key`, or None."""
        return self.committed.get(key)

    def get_pending(self, key: K) -> V | None:
        """Return the value that `key` will have once all pending changes are committed."""
        changes = self._pending.get(key)
        return changes[-1] if changes else self.committed.get(key)

    def is_pending(self, key: K) -> bool:
        """Return whether `key` has an uncommitted change."""
        return key in self._pending

    @property
    def has_pending(self) -> bool:
        return bool(self._pending)

    @property
    def size_bound(self) -> int:
        """The most keys that the table can have while its pending changes are committed."""
        return len(self.committed) + len(self._pending)

    def is_being_deleted(self, key: K) -> bool:
        """Return whether `key` has an uncommitted deletion, even if a later change recreates it."""
        return None in self._pending.get(key, ())

    def pending_keys(self) -> Collection[K]:
        return self._pending.keys()

    def stage(self, key: K, value: V | None) -> None:
        changes = self._pending.get(key)
        if changes is None:
            changes = self._pending[key] = deque()
        changes.append(value)

    def apply(self, key: K) -> V | None:
        """Commit the oldest pending change of `key`, and return the new value."""
        changes = self._pending.get(key)
        if not changes:
            raise InvariantBroken(f"nothing is staged for {key!r}")
        value = changes.popleft()
        if not changes:
            del self._pending[key]
        if value is None:
            self.committed.pop(key, None)
        else:
            self.committed[key] = value
        return value

    def discard(self, key: K) -> None:
        """Undo the newest pending change of `key`."""
        changes = self._pending.get(key)
        if not changes:
            raise InvariantBroken(f"nothing is staged for {key!r}")
        changes.pop()
        if not changes:
            del self._pending[key]


def validate_growth[C: msgspec.Struct](old: C | None, new: C, limit: int) -> str | None:
    """Return an error message if a configuration is over `limit` bytes, unless the stored one, `old`, is no smaller."""
    size = len(msgspec.json.encode(new))
    if size <= limit or (old is not None and size <= len(msgspec.json.encode(old))):
        return None
    return validate_size("the configuration with its attributes", size, limit, "bytes")


class ConfigTable[C: msgspec.Struct](PendingTable[str, C]):
    """A replicated table of named configurations, such as those of topics or consumer groups.

    The table has a `DataVersion`, which clients and name servers use to detect changes. `kind` is the class of the
    configurations, and `key` is the attribute of that class that holds the name. `defaults` are built-in
    configurations, which exist without a log entry. Never modify a stored configuration in place.
    """

    __slots__ = (
        "_defaults",
        "_deleting",
        "_key",
        "_kind",
        "_plain_bytes",
        "_plain_key",
        "_shared",
        "data_version",
        "extra_total",
        "names",
        "on_changed",
        "on_deleted",
        "on_outdated",
    )

    def __init__(self, kind: type[C], key: str, defaults: list[C]) -> None:
        super().__init__()
        self._kind = kind
        self._key = key
        self._plain_key = kind.__struct_encode_fields__[kind.__struct_fields__.index(key)]
        self._defaults = defaults
        sample = kind(**{key: ""})
        self._plain_bytes = len(msgspec.json.encode(sample))
        values = ((name, getattr(sample, name)) for name in sample.__struct_fields__)
        self._shared = [(name, value) for name, value in values if value is not None and not isinstance(value, int)]
        """The default values that would otherwise take memory in every configuration, by field name."""
        self.data_version = DataVersion()
        self.on_changed: list[Callable[[list[str]], None]] = []
        """Listeners that are called with the names of the changed configurations.

        They run after the change is committed and all tables have applied it.
        """
        self.on_deleted: list[Callable[[set[str]], None]] = []
        """Listeners that scan a table. They run once after consecutive deletions, if `note_deletions` gets those."""
        self._deleting: list[str] = []
        self.on_outdated: list[Callable[[str], None]] = []
        """Callbacks that invalidate cached data about a configuration.

        Each is called with the configuration's name when a change to it is appended to the log, applied or discarded.
        """
        self._add_defaults()

    def _add_defaults(self) -> None:
        for config in self._defaults:
            self.committed.setdefault(getattr(config, self._key), config)
        self.names = SortedNames(self.committed)
        """The names of the committed configurations."""
        self.extra_total = sum(map(self.extra_bytes, self.committed.values()))
        """The `extra_bytes` of the committed configurations."""

    def extra_bytes(self, config: C | None) -> int:
        """Return how much longer a configuration's JSON is than that of a default one with its name."""
        if config is None:
            return 0
        return max(0, len(msgspec.json.encode(config)) - len(getattr(config, self._key)) - self._plain_bytes)

    def _convert(self, plain: dict[str, Any]) -> C:
        config = msgspec.convert(plain, self._kind)
        for name, value in self._shared:
            if getattr(config, name) == value:
                setattr(config, name, value)
        return config

    def configs(self, names: Iterable[str]) -> Iterator[tuple[str, C]]:
        """Yield those of `names` that are committed, with their configurations. The table may change meanwhile."""
        return ((name, config) for name in names if (config := self.committed.get(name)) is not None)

    def invalidate(self, name: str) -> None:
        """Tell the `on_outdated` listeners to drop anything that they have cached about the configuration `name`."""
        for listener in self.on_outdated:
            listener(name)

    # ------------------------------------------------------------------------------------------------------ operations

    def put_operation(self) -> Operation:
        """Return the handler of the log operation that creates or replaces a configuration.

        The operation is logged as [operation name, configuration, wall time in ms].
        """
        return Operation(self._stage_put, self._apply_put, self._discard_put, self._put_applied, has_timestamp=True)

    def _stage_put(self, plain: dict[str, Any], _wall_ms: int) -> None:
        config = self._convert(plain)
        self.stage_change(getattr(config, self._key), config)

    def _apply_put(self, term: int, plain: dict[str, Any], wall_ms: int) -> None:
        self.apply_change(term, plain[self._plain_key], wall_ms)

    def _discard_put(self, plain: dict[str, Any], _wall_ms: int) -> None:
        self.discard_change(plain[self._plain_key])

    def _put_applied(self, plain: dict[str, Any], _wall_ms: int) -> None:
        self.notify_changed(plain[self._plain_key])

    def stage_change(self, name: str, config: C | None) -> None:
        self.stage(name, config)
        self.invalidate(name)

    def apply_change(self, term: int, name: str, wall_ms: int) -> None:
        self.extra_total -= self.extra_bytes(self.get(name))
        if (config := self.apply(name)) is None:
            self.names.discard(name)
        else:
            self.extra_total += self.extra_bytes(config)
            self.names.add(name)
        self.data_version = self.data_version.next(wall_ms, term)
        self.invalidate(name)

    def discard_change(self, name: str) -> None:
        self.discard(name)
        self.invalidate(name)

    def note_deletions(self, _term: int, run: list[Any]) -> None:
        self._deleting = [name for name, *_rest in run]

    def notify_changed(self, name: str) -> None:
        """Tell the `on_changed` listeners that the configuration `name` has changed.

        Call this after all tables have applied the change.
        """
        for listener in self.on_changed:
            listener([name])
        if self._deleting[-1:] == [name]:
            names, self._deleting = set(self._deleting), []
            for scan in self.on_deleted:
                scan(names)

    # ----------------------------------------------------------------------------------------------------- checkpoints

    def snapshot(self) -> dict[str, Any]:
        configs = self.committed.copy()
        rows = (msgspec.to_builtins(configs[name]) for name in self.names.at())
        return {"version": msgspec.to_builtins(self.data_version), "configs": LazyRows(len(configs), rows)}

    def restore(self, snapshot: dict[str, Any] | None) -> None:
        self.committed.clear()
        self._pending.clear()
        self._deleting = []
        self.data_version = DataVersion()
        if snapshot is not None:
            self.data_version = msgspec.convert(snapshot["version"], DataVersion)
            for plain in snapshot["configs"]:
                config = self._convert(plain)
                self.committed[getattr(config, self._key)] = config
        self._add_defaults()
