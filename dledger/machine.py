"""The interface that a Raft group requires of its state machine (the broker), and the group's status report."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Literal, Protocol, runtime_checkable

from attrs import field, frozen

from dledger.core.types import HEADER_BYTES, Entry, Role
from dledger.metrics import Distribution
from dledger.store.retained import Range
from quorate.runtime.node_health import Health


class EntryView:
    """A log entry with broker data, as passed to the state machine. `body` is a view into a larger buffer, so keeping a
    reference to it keeps that whole buffer in memory."""

    __slots__ = ("body", "count", "index", "position", "term")

    def __init__(self, entry: Entry) -> None:
        self.index = entry.index
        self.term = entry.term
        self.position = entry.position
        """The log position where the entry starts. A 64-byte header comes first, then `body`."""
        self.count = entry.count
        self.body = memoryview(entry.frame)[HEADER_BYTES:]

    @property
    def body_position(self) -> int:
        """Physical offset of `body[0]`."""
        return self.position + HEADER_BYTES


class StateMachine(Protocol):
    """The replicated state machine, implemented by the broker.

    All calls are synchronous and come from the Raft driver, except `restore`, which is called before the driver starts.
    An exception stops the node, because its state could no longer be trusted.

    The machine sees only entries with broker data. Each entry goes through these steps, unless the driver stops first:

    - The entry is *staged*: added to the machine's uncommitted state.
    - `orphan` is called, at most once, if the leader gives up waiting for the commit.
    - `apply` is called if the entry commits, and `discard` if it is dropped.

    If the log is repaired or replaced while the process runs, `stopped` is called, followed by `restore`.
    """

    def stage(self, entry: EntryView) -> Any:
        """Parse an entry received from the leader or replayed from disk, and add it to the uncommitted state.

        The return value is later passed to `apply` or `discard`. This method is not called for entries that this node
        proposes, because the broker has already added those to its uncommitted state.
        """

    def apply(self, index: int, term: int, staged: Any) -> None:
        """Apply a committed entry: make its changes final, add its messages to their queues, and respond to the
        requests that wait for it. `staged` is the entry's result from `stage`. Called in index order."""

    def discard(self, staged: Any) -> None:
        """Undo the uncommitted changes of a truncated or rejected entry, and fail its waiting requests as "not stored".

        `staged` holds those changes. If several entries are discarded, the newest comes first.
        """

    def orphan(self, staged: Any) -> None:
        """Complete an entry's waiting requests with "outcome unknown", after a loss of leadership or a commit timeout.
        The entry may still be applied or discarded later."""

    def role_changed(self, role: Role, term: int, leader_id: str | None, ready: bool) -> None:
        """Handle a change of role, term or leader. `ready` is True once this node is the leader and has applied the
        no-op entry that begins its term."""

    def app_message(self, peer_id: str, payload: bytes) -> None:
        """Handle a message that a peer sent with `send_app`."""

    def iteration_done(self) -> None:
        """Send any buffered responses. Called each time the Raft driver has finished processing a batch of events."""

    def restore(self, checkpoint: bytes | None, *, first_index: int, first_position: int) -> int:
        """Load the snapshot `checkpoint`, and return the index after which log replay should start (0 for the whole
        log).

        The returned index may be lower than the snapshot's. Replay then repeats entries that the snapshot already
        includes.

        `checkpoint` is None if there is no usable snapshot. `first_index` and `first_position` locate the first entry
        that retention has not deleted. A state machine that was already running in this process must first drop all its
        state, including the files that it built from the log.
        """

    def stopped(self) -> None:
        """Called after the Raft driver has stopped, when all waiting requests have failed with "outcome unknown".
        Afterwards, either the process exits or `restore` is called again."""

    # Retention. Except for `checkpoint_soon`, the results must depend on the applied entries alone.

    def trim(self, first_position: int) -> None:
        """Hide all messages before `first_position`, a segment boundary, because retention will soon delete them.

        Must be idempotent, because log replay may repeat the call.
        """

    def trim_floor(self) -> int:
        """Return the log position of the oldest data that the broker still needs, such as an undelivered delayed
        message. Retention keeps the log from there on, unless a full disk or an operator forces a deletion."""

    def reappend_before(self, position: int) -> None:
        """Append new copies of the messages that lie before `position` but are still needed, such as undelivered
        delayed messages.

        Called on the leader when only those messages keep retention from deleting the log up to `position`. The copying
        is best effort. A machine whose log is compacted (`Compacting`) is never asked.
        """

    def store_time_ms(self, entry: EntryView) -> int | None:
        """Return the wall-clock time in milliseconds at which an entry's messages were stored, or None if it has none.
        Has no side effects."""

    def checkpoint_soon(self) -> None:
        """Ask the state machine to save a snapshot soon. Retention needs one before it can delete old segments. May be
        called often."""


@runtime_checkable
class Merging(Protocol):
    """The optional method with which a `StateMachine` takes many small entries at the cost of one."""

    def stage_committed(self, entries: list[Entry]) -> tuple[int, Any]:
        """Stage any number of the leading `entries`, and return that number and one value for `apply`.

        The entries are consecutive and committed, so they are never discarded. Only DATA entries may be taken. `apply`
        is called once, with the index of the last. If the number is 0, the first entry goes to `stage`.
        """


Progress = Literal["done", "working", "failed"]
"""The limits wait for work to end, but only for a while for a failure to pass."""


class LiveData(Protocol):
    """Tells compaction which bytes of the log are *live*, and hides messages for retention.

    What is live depends on the applied entries alone, and a range that is no longer live never becomes live again.
    """

    @property
    def may_compact(self) -> bool:
        """Whether the group has agreed that its members compact. It then has none that would ignore retained files."""

    @property
    def keeps_needed(self) -> bool:
        """Whether the group was formed with the default that a filling disk deletes no needed message."""

    @property
    def unsaved_bytes(self) -> int:
        """An estimate of the disk space that the next checkpoint needs for what is still only in memory."""

    @property
    def newest_ms(self) -> int | None:
        """The store time of the newest message, if there has been any."""

    @property
    def lone_trim(self) -> int:
        """The furthest position to which this node has trimmed without the group. Checkpoints preserve it."""

    @property
    def applied_index(self) -> int:
        """The index that a checkpoint would cover now."""

    @property
    def changes(self) -> object:
        """A value that changes whenever a range stops being live, other than by a trim."""

    @property
    def recent_position(self) -> int:
        """The position from which ranges are useful even if they are not live."""

    async def live_bytes(self, bounds: Sequence[int]) -> list[int]:
        """Return the exact live bytes between each two neighbours of the ascending `bounds`. Raises OSError."""

    async def needs_trimmed(self) -> bool:
        """Return whether something before the start of this node's log may be needed."""

    async def needed_bytes(self) -> int:
        """On the leader, return about how many live bytes of the whole log `hide` would spare."""

    async def list_ranges(self, start: int, end: int, take: Callable[[list[tuple[int, int]]], Awaitable[None]]) -> int:
        """Pass the live (position, size) ranges in [start, end) to `take`, in order and a few at a time.

        Return an index at which no other range there was live. Raises OSError.
        """

    async def check_ranges(self, ranges: Sequence[Range]) -> None:
        """Raise OSError if the bytes of some listed ranges show that the listing is wrong."""

    def is_transient(self, error: OSError) -> bool:
        """Return whether compaction may succeed later, after `error`."""

    def expire(self, position: int, before_ms: int, *, is_manual: bool) -> None:
        """On the leader, hide the unneeded messages before `position` that were stored before `before_ms`, soon."""

    @property
    def purges(self) -> int:
        """A count that grows when a user deletes messages."""

    async def hide_finished(self) -> Progress:
        """On the leader, hide what has been finished or delivered."""

    async def hide(self, room: int) -> bool:
        """On the leader, hide the oldest unneeded messages until the old files have at most `room` live bytes.

        Return False if there certainly are none.
        """


@runtime_checkable
class Compacting(Protocol):
    """The optional members of a `StateMachine` whose log can be compacted."""

    live: LiveData | None

    def restore_compacted(self, checkpoint: bytes | None, *, first_index: int, first_position: int) -> tuple[int, bool]:
        """Like `restore`, for a log with retained files. Also return whether the machine must be shown their ranges."""

    def show_retained(self, data: bytes | None) -> None:
        """Take the next ranges of the retained files, joined. Some are no longer live. None follows the last."""


@frozen(kw_only=True)
class GroupStatistics:
    """A consistent snapshot of a group's status. Indexes count entries; positions and lags are in bytes of the log."""

    node_id: str
    flush: str
    role: Role = Role.FOLLOWER
    term: int = 0
    leader_id: str | None = None
    ready: bool = False
    recovering: bool = False
    first_index: int = 1
    last_index: int = 0
    written_index: int = 0
    durable_index: int = 0
    commit_index: int = 0
    applied_index: int = 0
    first_position: int = 0
    """The position before which nothing is stored."""
    log_position: int = 0
    """The position of the first segment. Retained files cover what lies between `first_position` and there."""
    retained_bytes: int = 0
    retained_damaged: int = 0
    """The number of retained files that await repair."""
    committed_position: int = 0
    end_position: int = 0
    acknowledged: Mapping[str, int] = field(factory=dict)
    """For each peer, the highest index that it has acknowledged. Only on a leader; empty otherwise."""
    lag_bytes: Mapping[str, int] = field(factory=dict)
    """For each peer, the bytes of the log that it has not acknowledged. Only on a leader."""
    connected: Mapping[str, bool] = field(factory=dict)
    handshake_errors: Mapping[str, str] = field(factory=dict)
    """For each peer that was reached but is not connected, why the last handshake failed."""
    waiting_records: int = 0
    state: str = "serving"
    """The node's phase: "recovering" (reading the log from disk), "repairing" (fetching damaged entries), "installing"
    (fetching a peer's segments) or "serving"."""
    waits_for: str = ""
    """A description of what the node is waiting for while it repairs its log or fetches a peer's segments."""
    damaged: Sequence[tuple[int, int]] = ()
    """First and last entry of each range of the log that is damaged and not repaired yet."""
    flush_interval_ms: int = 500
    """With flush = "async", how often acknowledged entries are synced in the background."""
    power_lost_index: int | None = None
    """The log's last index at startup, if a power loss with flush = "async" may have dropped acknowledged entries after
    it. Otherwise None."""
    members: tuple[str, ...] = ()
    """The voters of the current configuration."""
    learners: tuple[str, ...] = ()
    addresses: Mapping[str, tuple[str, int]] = field(factory=dict)
    """The address of each member. An address recorded in the log takes precedence over the one in the node's
    settings."""
    members_index: int = 0
    """The index of the log entry that set the current membership; 0 if the membership has never changed."""
    priorities: Mapping[str, int] = field(factory=dict)
    peer_state: Mapping[str, str] = field(factory=dict)
    """How the leader replicates to each peer: "probe" (searching for the last matching entry), "replicate" (streaming
    entries) or "segments" (the peer fetches whole segments). Empty on a follower."""
    inflight: Mapping[str, int] = field(factory=dict)
    """For each peer, the number of in-flight messages that carry entries. Only on a leader."""
    lag_seconds: Mapping[str, float] = field(factory=dict)
    """For each peer, how long it has been behind; 0.0 if it is caught up. Only on a leader."""
    trimmed_position: int = 0
    """The log position before which retention has removed all messages. The segment files may be deleted somewhat
    later."""
    disk_ok: bool = True
    disk_usage: float = 0.0
    """The share of the log's file system that is in use."""
    disk_watermarks: tuple[float, float, float] = (0.75, 0.85, 0.90)
    delete_when_full: bool | str = True
    """The effective value of that setting."""
    disk_rejection: str | None = None
    """Why this node, as the leader, rejects client messages for lack of disk space, if it does."""
    is_disk_slow: bool = False
    """Whether log writes currently run in a thread because a recent one was slow."""
    health: Health = field(factory=Health)
    """This node's recent delays, and whether it is much slower than another voter."""
    loop_saturation: float = 0.0
    """The fraction of the last second that the event loop spent running Raft for this group."""
    counters: Mapping[str, int] = field(factory=dict)
    histograms: Mapping[str, Distribution] = field(factory=dict)
    """Latency histograms in seconds, by name: write, fsync, replicate, commit, apply."""
    steps_down: Mapping[str, int] = field(factory=dict)
    """How often this node stepped down as leader, by reason."""
    pre_votes_refused: Mapping[str, int] = field(factory=dict)
    """How often this node refused a pre-vote, by reason."""
