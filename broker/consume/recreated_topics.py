"""Detects consumers that were running while their topic was deleted and recreated.

Such a consumer keeps pulling at its old offset, and would skip messages of the new queue. The broker therefore
redirects it once to the start of the queue, and ignores its offset commits until then. A consumer that queries its
offset after the recreation, and continues from the response, needs no redirect.

A consumer group is assumed to have an old offset in these cases:

- The group had committed an offset in the deleted topic (see `broker/state/former_offsets.py`).
- The group uses push consumers and has not queried its offset since the recreation. A newly started push consumer would
  have done so before its first pull.
- The group pulled from this node before the deletion. This covers groups that store their own offsets, such as
  broadcasting groups.
- The group broadcasts, and had a member with the topic at its deletion. A marker in the offset table ends this for a
  queue, once its connected members have been redirected and any absent one would have expired.

The third case is tracked only in memory, and the others in the Raft log. They take a group's word for all of its
members, so a consumer that sends the id of its latest reset is also checked by that (`broker.state.resets.ResetIds`).

A follower that is cut off from the leader does not learn of the deletion. A consumer that reaches only that follower
gets the old messages, and may later skip the same number of new messages.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from broker.peer_versions import FORMER_OFFSETS_SINCE
from broker.service import Caller
from broker.shares import RecentRows, user_of
from broker.state.former_offsets import BROADCASTS
from broker.state.offsets import IN_PARTS, LATEST_START, ROWS_PER_ENTRY
from quorate._limits import CATALOG_BYTES

if TYPE_CHECKING:
    from broker.consume.clients import ClientTable
    from broker.state.machine import BrokerState
    from broker.state.offsets import OffsetRow

PULLED_MAX: Final = 10_000
"""Maximum number of (group, topic, queue id) keys remembered for groups that were pulling from a deleted topic."""
POSITIONED_MAX: Final = 100_000

Key = tuple[str, str, int]
"""(group, topic, queue id)."""


def keys_by_user(clients: ClientTable, keys: Iterable[Key]) -> dict[str, list[Key]]:
    """Divide keys among the users of their connected groups, so that no pull has to record its user."""
    found, user_of_group = defaultdict(list), clients.shares.user_of
    for key in keys:
        found[user_of_group(key[0])].append(key)
    return found


class _Generation:
    """Stands for a topic in the keys of rows, so that its deletion outdates them without visiting them."""

    __slots__ = ("__weakref__",)


_Row = tuple[Key, str, _Generation]
"""A queue of a group, the result of `_owner` or "", and the topic's generation."""


class RecreatedTopics:
    """Tracks which consumers still use an offset from before their topic was deleted and recreated.

    Some of this information is kept only in memory, so consumers may receive duplicates after a broker restart.
    """

    def __init__(self, state: BrokerState, clients: ClientTable, pull_offsets: dict[Key, int]) -> None:
        self._offsets = state.offsets
        self._state = state
        self._clients = clients
        self._pull_offsets = pull_offsets
        self._has_deleted = False
        self._pulled: RecentRows[Key, None] = RecentRows(PULLED_MAX)
        self._generations: WeakValueDictionary[str, _Generation] = WeakValueDictionary()
        self._all_moved_at: RecentRows[_Row, float] = RecentRows(POSITIONED_MAX)
        """The monotonic time at which no connected member of a broadcasting group needed a redirect any more."""
        self._positioned: RecentRows[_Row, None] = RecentRows(POSITIONED_MAX)
        """The consumers whose offset is known to be valid for the recreated topic."""
        self._told: RecentRows[_Row, int] = RecentRows(POSITIONED_MAX)
        """The latest responses to queries that may only have measured the lag."""
        state.topics.on_deleted.append(self._deleted)
        state.proposer.after_offsets = self._still_former
        state.proposer.after_deletions = self._note_broadcasting

    def __bool__(self) -> bool:
        return self._has_deleted or self._offsets.has_former

    def _row(self, key: Key, owner: str = "") -> _Row:
        return key, owner, self._generations.get(key[1]) or self._generations.setdefault(key[1], _Generation())

    def _deleted(self, topics: set[str]) -> None:
        self._has_deleted = True
        for topic in topics:
            self._generations.pop(topic, None)
        pulled = [key for key in self._pull_offsets if key[1] in topics]
        for user, keys in keys_by_user(
            self._clients, (key for key in pulled if self._pull_offsets.pop(key) > 0)
        ).items():
            for key in keys[-PULLED_MAX:]:
                self._pulled.put(user, key, None)

    def _note_broadcasting(self, topics: set[str]) -> list[tuple[Any, ...]]:
        """Return the operations that record the broadcasting groups of topics that are being deleted.

        They must fit into one entry, in which each user has an equal share for the groups that have pulled. Others may
        have read under an earlier leader. They have passed no check of `CATALOG_BYTES`, so they get only half of it.
        """
        clients = self._clients
        read = dict.fromkeys(key[:2] for key in self._pull_offsets if key[1] in topics)
        by_user = keys_by_user(clients, ((*each, BROADCASTS) for each in read if clients.broadcasts(each[0])))
        rows = [key for keys in by_user.values() for key in keys[: max(1, ROWS_PER_ENTRY // len(by_user))]]
        if self._offsets.former.nbytes < CATALOG_BYTES // 2:
            readers = (each for each in clients.consumer_groups() if not each.subscriptions.keys().isdisjoint(topics))
            groups = (group for group in readers if group.message_model == "BROADCASTING")
            named = ((group.name, topic) for group in groups for topic in sorted(group.subscriptions.keys() & topics))
            rows += ((*each, BROADCASTS) for each in islice(named, ROWS_PER_ENTRY) if each not in read)
        return [("offsets_former", rows)] if rows and not self._state.raft.older_members(FORMER_OFFSETS_SINCE) else []

    def _has_broadcast(self, key: Key) -> bool:
        return self._offsets.is_former(*key[:2], BROADCASTS) and not self._offsets.has_begun(*key)

    def _owner(self, group: str, caller: Caller) -> str:
        """Return the owner of the consumer offset that `caller` uses.

        In a broadcasting group each client has its own offset, so the owner is the client's id or address. Other groups
        share one offset per queue, and the result is "".
        """
        connected = self._clients.consumer_group(group)
        if connected is None or connected.message_model != "BROADCASTING":
            return ""
        member = connected.members.get(caller)
        return member.client_id if member is not None else caller.peer_text

    def _is_former(self, key: Key, owner: str) -> bool:
        if self._row(key, owner) in self._positioned:
            return False
        if self._offsets.is_former(*key):
            return True
        if key in self._pulled:
            if owner or not self._offsets.has_begun(*key):
                return True
            self._pulled.pop(key)
        return self._has_broadcast(key) if owner else self._has_never_asked(key)

    def _still_former(self, rows: list[OffsetRow]) -> list[tuple[Any, ...]]:
        """Return the operations that keep a redirect due, although a subscription or a clone stores these offsets."""
        if not self or self._state.raft.older_members(FORMER_OFFSETS_SINCE):
            return []
        rows = [row for row in rows if row[2] not in (LATEST_START, IN_PARTS)]
        keys = [row[:3] for row in rows if self._is_former(tuple(row[:3]), "") and not self._clients.broadcasts(row[0])]
        return [("offsets_former", keys)] if keys else []

    def _has_never_asked(self, key: Key) -> bool:
        """Return whether the topic was recreated and the consumer group has not queried its offset since.

        `key` is (group, topic, queue id). The result is True only for groups of push consumers.
        """
        group, topic, _ = key
        if not (self._offsets.was_recreated(group, topic) and self._clients.asks_first(group)):
            return False
        return self._offsets.is_former(*key) or not self._offsets.has_begun(*key)

    def is_lost(self, group: str, topic: str, queue_id: int, caller: Caller) -> bool:
        """Return whether the consumer's offset is left over from a deleted topic of the same name."""
        return self._is_former((group, topic, queue_id), self._owner(group, caller))

    def mark_positioned(self, group: str, topic: str, queue_id: int, caller: Caller) -> None:
        """Record that the consumer no longer uses an offset from before the topic was deleted and recreated."""
        row = self._row((group, topic, queue_id), self._owner(group, caller))
        self._positioned.put(user_of(caller.principal), row, None)

    def note_pull(self, key: Key, caller: Caller, offset: int, low: int, *, has_reset_id: bool) -> None:
        """Record that a consumer needs no redirect, if it has gone to a valid start or names the topic's deletion."""
        if (key in self._pulled or self._has_broadcast(key)) and self._owner(key[0], caller):
            if offset == low or (has_reset_id and key[1] in self._state.tables.reset_ids.deleted):
                self.mark_positioned(*key, caller)
            self._end_broadcast(key, caller)
            return
        told = self._told.get(self._row(key))
        if told is not None and (offset <= low or offset == told) and self._state.is_ready_leader:
            self._started(key, caller)

    def _end_broadcast(self, key: Key, caller: Caller) -> None:
        """Keep later leaders from redirecting a broadcasting group's members again, once none needs it."""
        offsets, group = self._offsets, self._clients.consumer_group(key[0])
        is_due = self._state.is_ready_leader and self._has_broadcast(key) and not offsets.has_unlogged(*key)
        if group is None or not is_due:
            return
        readers = (
            each.client_id for each in group.members.values() if key[1] in group.reported.get(each.client_id, ())
        )
        if any(self._row(key, each) not in self._positioned for each in readers):
            return
        now = self._state.env.clock.monotonic()
        if (since := self._all_moved_at.get(row := self._row(key))) is None:
            self._all_moved_at.put(user_of(caller.principal), row, now)
        elif now >= since + self._state.config.client_expiry_s and self._state.groups.get_pending(key[0]):
            offsets.begin(*key)

    def asked(self, key: Key, caller: Caller, offset: int | None, *, is_stock: bool) -> None:
        """Record that `caller` has queried the group's offset in this queue, and is told `offset`.

        A push consumer continues from there. Any other stock client may only measure its lag, which a pull will show.
        So may a forwarded one, but without an offset, no pull would show that it has chosen a new start.
        """
        if not is_stock or (self._clients.asks_first(key[0]) and (offset is None or not caller.is_forwarded)):
            self._started(key, caller)
        elif self._offsets.was_recreated(*key[:2]) or key in self._pulled:
            self._told.put(user_of(caller.principal), self._row(key), offset or 0)

    def _started(self, key: Key, caller: Caller) -> None:
        if self._clients.may_consume(key[0], caller):
            self._told.pop(self._row(key))
            self.mark_positioned(*key, caller)
            if self._has_never_asked(key) and self._exists(*key[1:]):
                self._offsets.begin(*key)

    def _exists(self, topic: str, queue_id: int) -> bool:
        config = self._state.topics.get(topic)
        return config is not None and 0 <= queue_id < config.read_queue_nums

    def move(self, group: str, topic: str, queue_id: int, caller: Caller, offset: int) -> None:
        """Record that the broker redirected the consumer to `offset`, because its topic was deleted and recreated.

        This prevents a second redirect.
        """
        key = group, topic, queue_id
        if self._offsets.is_former(*key) or self._has_never_asked(key):
            # Logging the offset also informs the next leader.
            self._offsets.update(group, topic, queue_id, offset)
        self.mark_positioned(group, topic, queue_id, caller)

    def is_stale(self, group: str, topic: str, queue_id: int, offset: int, *, is_tool: bool) -> bool:
        """Return whether the `offset` that a consumer commits belongs to a deleted topic of the same name.

        In a recreated topic, any offset beyond the end of the queue counts as stale. A tool may replace an offset that
        the group has in the new topic, which leaves a running consumer's redirect due.
        """
        is_recreated = self._offsets.was_recreated(group, topic)
        is_beyond = is_recreated and offset > self._state.queues.max_offset(topic, queue_id)
        is_replaced = is_tool and not self._offsets.is_unset(group, topic, queue_id)
        return is_beyond or (not is_replaced and self._is_former((group, topic, queue_id), ""))
