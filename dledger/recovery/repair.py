"""Repairs a damaged log with entries from the peers' logs.

During the repair the node neither votes nor accepts appends, because it does not know what it once acknowledged. It
still serves its intact entries to peers, so that two nodes with damage in different places can repair each other.

Each entry's checksum also covers the previous entry's checksum. One known checksum therefore verifies all entries
before it. The cases are:

- Intact entries follow the damage. A peer's entries are accepted only if their checksums link the intact entries on
  both sides, which proves that they are the lost ones.
- The end of the log is damaged, but the last entry's checksum is known from the index file or from memory. A peer's
  entries are verified against that checksum. If the node may have acknowledged later entries too, it is first marked
  *recovering*: its vote does not complete a majority until a leader has confirmed its log
  (docs/decisions/0010-repairing-a-corrupt-tail.md).
- The end of the log is damaged, and no checksum is known. Once a peer is known to have at least as many entries, the
  node is marked recovering and truncates the damage. Ordinary replication then restores the entries.
- The entries next to the damage come from an outdated copy of a segment, so no peer has them. The range to repair is
  widened to include those entries (see `widened`).
- The damaged entries cannot have been committed, because too many voters lack them. The node is marked recovering and
  truncates the damage. If one of those voters has the start of the range, that part may be committed, so it is restored
  first. A voter that has the intact entry after the damage never counts as lacking the entries.
- Retention has deleted the entries on the peers. A peer's segments and checkpoint then replace the whole log
  (`dledger.recovery.install`).
- No peer can supply the entries now. The node keeps asking, logs an error once a minute, and never skips an entry. Only
  an operator can accept the loss; the log is then truncated at the first damaged entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from functools import partial

import trio
from attrs import define, evolve, field

from dledger.core.quorum import majority
from dledger.core.types import BadFrame, Entry, next_position, parse_entry
from dledger.errors import LedgerError, LogDamaged
from dledger.recovery.fetch import FetchClient
from dledger.store.checkpoint import read_checkpoint
from dledger.store.faults import FaultyRange, add_suspects
from dledger.store.log_store import LogStore
from dledger.store.meta import MetaFile
from dledger.store.repair import drop_open_fault, row_of_last, write_repair
from dledger.store.rows import DISK_FULL, suppress_disk_full
from dledger.store.walk import LastEntry
from dledger.transport.wire import FetchKind, FetchStatus
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

ROUND_SECONDS_MIN = 0.05
ROUND_SECONDS_MAX = 2.0
ALARM_SECONDS = 60.0
INSTALL_AFTER_SECONDS = 2.0
"""How long a repair waits for all peers to respond, if one peer reports that retention has deleted the needed entries.
After this time, the node replaces its whole log with a peer's segments."""

_NOT_THERE = (FetchStatus.ABSENT, FetchStatus.UNSURE)


class RepairOutcome(Enum):
    """What the node must do after trying to repair its log: reopen the log, or replace it with a peer's."""

    REOPEN = "recover the log again"
    INSTALL = "the peers have trimmed what is damaged here: fetch whole segments"


@define
class _Found:
    """The peers' responses to a request for one damaged range of the log. `entries` is filled if a peer supplied the
    whole range."""

    entries: list[Entry] = field(factory=list)
    supplier: str | None = None
    """The peer that supplied `entries`, which are verified to be the lost ones."""
    has_as_much: str | None = None
    """The id of a peer whose log is long enough to replace the damaged end of this node's log. Set only if the peer's
    entries could not be verified to be the lost ones."""
    differing: list[str] = field(factory=list)
    """The peers that reported not having the damaged entries. Unlike `absent`, this includes peers that may once have
    had the entries and lost them."""
    absent: dict[str, str] = field(factory=dict)
    """The peers that certainly lack some of these entries, with their reasons."""
    front: list[Entry] = field(factory=list)
    """The first entries of the damaged range, from a peer that has only part of the range. `front_of` names that peer.

    Among such peers, the one with the most up-to-date log is chosen, so the list includes every entry of the range that
    may have been committed (Raft 5.4.1, 5.4.3).
    """
    front_of: str | None = None
    gone: set[str] = field(factory=set)
    others: dict[str, str] = field(factory=dict)


class RepairPhase:
    """Repairs a log's damaged ranges with entries from peers. `run` returns when the log must be reopened or
    replaced."""

    def __init__(
        self,
        env: Env,
        folder: str,
        segment_bytes: int,
        meta: MetaFile,
        faults: Sequence[FaultyRange],
        voters: Sequence[str],
        node_id: str,
        client: FetchClient,
        log: Logger,
        *,
        first_index: int = 1,
        last_written: LastEntry | None = None,
        own: LogStore | None = None,
    ) -> None:
        """Prepare to repair the damaged ranges `faults` of this node's log `own`, which starts at `first_index`.

        `voters` are the group's voting members. If they are unknown, pass an empty list; the repair then never
        concludes that an entry was uncommitted. `last_written` is the last entry that this process wrote, if the damage
        was found while the node was running.
        """
        self._env = env
        self._folder = folder
        self._segment_bytes = segment_bytes
        self._meta = meta
        self._pending = list(faults)
        self._voters = voters
        self._node_id = node_id
        self._client = client
        self._log = log
        self._first_index = first_index
        self._last_written = last_written
        self._own = own
        self._ends: dict[int, FaultyRange] = {}
        """The damaged ranges at the end of the log, completed with their last entry's end position and checksum. A
        range is listed, under its first index, only if those values could be found."""
        self._obstacles: dict[int, str] = {}
        self._obstacle = ""
        """Why the log cannot be truncated at the first unrepaired range; empty if it can."""
        self._began_at: float | None = None
        self._retry_now = trio.Event()
        self.is_loss_accepted = False
        self.repaired = 0
        """The number of ranges that were repaired with a peer's entries."""
        self.dropped = 0
        """The number of ranges that were truncated."""
        self.waits_for = "; ".join(str(fault) for fault in faults)
        """A description, for the operator, of what the repair is waiting for."""

    @property
    def damaged(self) -> tuple[tuple[int, int], ...]:
        """The first and last index of each damaged range that is not repaired yet, in log order. If the damage reaches
        the end of the log, the last index is the highest one known to have existed."""
        return tuple((fault.first_index, fault.last_index or fault.first_index) for fault in self._pending)

    def accept_loss(self) -> None:
        """Ask the peers for the damaged entries once more, and allow the repair to drop those that no peer supplies.

        Raises LedgerError if the node would be unable to rebuild its state without them.
        """
        if self._obstacle:
            raise LedgerError(self._obstacle)
        self.is_loss_accepted = True
        self._retry_now.set()

    async def run(self) -> RepairOutcome:
        """Repair the log with entries from the peers, retrying as long as necessary. Returns the caller's next step:
        reopen the log, or replace it with a peer's.

        May be called again. Raises StoreFailed or OSError if the repair cannot be written.
        """
        clock = self._env.clock
        pause = ROUND_SECONDS_MIN
        alarm_at = clock.monotonic() + ALARM_SECONDS
        for fault in self._pending:
            self._log.error("damage in the log: asking the peers", range=str(fault))
            if fault.is_open:
                await self._find_last_entry(fault)
        with suppress_disk_full():
            # If the node stops after repairing one range, the next start has to find the others again, even in a
            # segment that looks complete.
            await self._env.run_in_thread(add_suspects, self._env.files, self._folder, self._damaged_segments())
        while True:
            verdict = await self._round()
            if verdict is not None:
                return verdict
            now = clock.monotonic()
            if now >= alarm_at:
                alarm_at = now + ALARM_SECONDS
                self._log.error(
                    "no peer can supply the damaged entries; this node stays out of the group",
                    why=self.waits_for,
                    way_out=self._obstacle or f"start the other nodes, or: quorate raft recover {self._node_id}",
                )
            with clock.move_on_after(pause):
                await self._retry_now.wait()
            self._retry_now = trio.Event()
            pause = min(2 * pause, ROUND_SECONDS_MAX)

    async def is_replicated(self, index: int) -> bool:
        """Return whether a majority of the voters, without this node, soon shows that it has the entry at `index`."""
        own, clock, having = self._own, self._env.clock, set[str]()
        assert own is not None
        if index < own.first_index:
            return True
        (entry,) = own.entries(index, 1)[:1]
        with clock.move_on_after(INSTALL_AFTER_SECONDS):
            while True:
                for peer in sorted(set(self._client.sources()).intersection(self._voters) - having):
                    response = await self._client.ask(peer, FetchKind.ENTRIES, index, index, entry.prev_crc)
                    if response.status is FetchStatus.GONE or response.data == entry.frame:
                        having.add(peer)
                if len(having) >= majority(len(self._voters)):
                    return True
                await clock.sleep(ROUND_SECONDS_MIN)
        return False

    def _damaged_segments(self) -> set[int]:
        nbytes = self._segment_bytes
        return {
            base
            for fault in self._pending
            for base in range(fault.position // nbytes * nbytes, fault.end or fault.position + 1, nbytes)
        }

    async def _find_last_entry(self, fault: FaultyRange) -> None:
        """Remember the checksum and end position of the log's last entry, if they can be found.

        That entry lies in the damaged range `fault`. The two values are needed to verify a peer's copy of the range.
        """
        last = self._last_written
        if last is not None and last.index == fault.last_index:
            self._ends[fault.first_index] = evolve(fault, end=last.end, next_crc=last.head_crc)
            return
        row = await self._env.run_in_thread(row_of_last, self._env.files, self._folder, self._segment_bytes, fault)
        if row is not None:
            self._ends[fault.first_index] = evolve(fault, end=row.end, next_crc=row.head_crc)

    async def _round(self) -> RepairOutcome | None:
        """Try once to repair each damaged range. Returns whether to reopen the log or replace it with a peer's, as a
        `RepairOutcome`. Returns None if another attempt is needed."""
        left: list[tuple[FaultyRange, _Found]] = []
        is_trimmed = is_everybody_asked = False
        now = self._env.clock.monotonic()
        if self._began_at is None:
            self._began_at = now
        for fault in list(self._pending):
            found = await self._query_peers(fault)
            if found.supplier is not None:
                known = self._ends.get(fault.first_index, fault)
                if await self._write(known, found, was_open=fault.is_open):
                    self._pending.remove(fault)
                    continue
            elif await self._write_wider(fault, found):
                return RepairOutcome.REOPEN
            elif found.has_as_much is not None or self._was_never_committed(found):
                rest = await self._keep_prefix(await self._from_divergence(fault, found), found)
                if rest is not None:
                    await self._truncate(
                        rest, found, "damaged tail of the log truncated; a leader has to confirm the rest"
                    )
                    return RepairOutcome.REOPEN
            is_trimmed = is_trimmed or bool(found.gone)
            is_everybody_asked = {self._node_id, *found.absent, *found.others} >= set(self._voters)
            left.append((fault, found))
        if not left:
            return RepairOutcome.REOPEN
        # Set before `waits_for`, because an operator who reads that may call `accept_loss` at once.
        self._obstacle = await self._truncation_obstacle(left[0][0])
        self.waits_for = "; ".join(_why(fault, found) for fault, found in left)
        if is_trimmed and not self.is_loss_accepted:
            has_waited = now - self._began_at > INSTALL_AFTER_SECONDS
            return RepairOutcome.INSTALL if has_waited or (is_everybody_asked and self._voters) else None
        if self.is_loss_accepted and not self._obstacle:
            await self._truncate(
                *left[0], "the operator accepted the loss; the log is truncated before the damaged entries"
            )
            return RepairOutcome.REOPEN
        return None

    async def _query_peers(self, fault: FaultyRange) -> _Found:
        """Ask one peer after another for its copy of the damaged range `fault`, until one supplies all of it. Return
        the responses."""
        found = _Found()
        known = self._ends.get(fault.first_index, fault)
        for peer in self._client.sources():
            entries, status, reason = await self._fetch(peer, fault)
            if status is FetchStatus.OK:
                if entries[-1].head_crc == known.next_crc:
                    found.entries, found.supplier = entries, peer
                    break
                if fault.is_open:
                    found.has_as_much = peer
                    continue
                status, reason = FetchStatus.ABSENT, "has other entries there"
            elif status is FetchStatus.ABSENT:
                status = await self._classify_absence(peer, fault)
            if status in (FetchStatus.ABSENT, FetchStatus.UNSURE):
                found.differing.append(peer)
            if status is FetchStatus.ABSENT:
                found.absent[peer] = reason
                if _how_far(entries) > _how_far(found.front):
                    found.front, found.front_of = entries, peer
            elif status is FetchStatus.GONE:
                found.gone.add(peer)
                found.others[peer] = reason
            else:
                found.others[peer] = reason
        for peer in self._client.too_old():
            found.others[peer] = "runs a version that supplies nothing: upgrade it"
        return found

    async def _classify_absence(self, peer: str, fault: FaultyRange) -> FetchStatus:
        """Double-check a peer's claim that it lacks the damaged range `fault`.

        The claim may only mean that the two logs differ before the range. So ask for the first entry after the range: a
        peer that has that entry must have the range too. Returns:

        - ABSENT if the claim stands: the peer lacks that entry too, or the range is at the end of this node's log.
        - GONE if the peer has that entry, but has already deleted the oldest entry that this node still has.
        - UNSURE otherwise.
        """
        if fault.last_index is None or fault.next_crc is None:
            return FetchStatus.ABSENT
        index = fault.last_index + 1
        response = await self._client.ask(peer, FetchKind.ENTRIES, index, index, fault.next_crc)
        if not response.is_ok:
            return FetchStatus.ABSENT if response.status is FetchStatus.ABSENT else FetchStatus.UNSURE
        first = await self._client.ask(peer, FetchKind.ENTRIES, self._first_index, self._first_index)
        return FetchStatus.GONE if first.status is FetchStatus.GONE else FetchStatus.UNSURE

    async def _fetch(self, peer: str, fault: FaultyRange) -> tuple[list[Entry], FetchStatus, str]:
        """Fetch the damaged range `fault` from a peer, and verify that the entries form an unbroken checksum chain.

        Returns (entries received so far, status, error message). The message is empty on success.
        """
        entries: list[Entry] = []
        index, crc, end, term = fault.first_index, fault.prev_crc, fault.position, 0
        last = max(index, fault.last_index or index)
        while index <= last:
            response = await self._client.ask(peer, FetchKind.ENTRIES, index, last, crc)
            if not response.is_ok:
                return entries, response.status, response.reason
            offset = 0
            try:
                while offset < len(response.data):
                    entry = parse_entry(response.data, offset)
                    offset += len(entry.frame)
                    position = next_position(end, len(entry.frame), self._segment_bytes)
                    if (entry.index, entry.prev_crc, entry.position) != (index, crc, position) or entry.term < term:
                        return entries, FetchStatus.BUSY, f"sent entry {entry.index}, which does not follow"
                    if index > last:
                        return entries, FetchStatus.BUSY, f"sent entry {index}, which was not requested"
                    entries.append(entry)
                    index, crc, end, term = index + 1, entry.head_crc, entry.end, entry.term
            except (BadFrame, ValueError) as error:
                return entries, FetchStatus.BUSY, f"sent a damaged entry: {error}"
            if not offset:
                return entries, FetchStatus.BUSY, "sent nothing"
            self.waits_for = f"{fault}: {len(entries)} of {last + 1 - fault.first_index} entries have come from {peer}"
        return entries, FetchStatus.OK, ""

    async def _write_wider(self, fault: FaultyRange, found: _Found) -> bool:
        """Try to replace the damaged range `fault` together with its neighbouring entries, and return whether that
        succeeded.

        This helps if the neighbours look intact but differ from the peers' logs, for example because they come from an
        outdated copy of a segment.
        """
        own = self._own
        if own is None:
            return False
        later = [each for each in self._pending if each.first_index >= fault.first_index]
        for peer in found.differing:
            start = await widened(self._client, peer, own, fault) or fault
            for each in later:
                known = self._ends.get(each.first_index, each)
                wide = evolve(start, last_index=known.last_index, end=known.end, next_crc=known.next_crc)
                if known.is_open or wide == known:
                    continue  # cannot be verified, or was already requested
                entries, status, _ = await self._fetch(peer, wide)
                if status is not FetchStatus.OK:
                    break
                if entries[-1].head_crc == wide.next_crc:
                    return await self._write(wide, _Found(entries, peer), was_open=each.is_open)
        return False

    async def _from_divergence(self, fault: FaultyRange, found: _Found) -> FaultyRange:
        """Return the range of entries to truncate: the damaged range `fault`, possibly extended backwards.

        `fault` is known to be uncommitted, because enough peers lack it. It is extended over any directly preceding
        entries that all of those peers lack too.
        """
        own = self._own
        if own is None or found.has_as_much is not None:
            return fault
        wide = [await widened(self._client, peer, own, fault) or fault for peer in found.absent]
        return max(wide, key=lambda each: each.first_index)

    async def _keep_prefix(self, fault: FaultyRange, found: _Found) -> FaultyRange | None:
        """Restore the first entries of the damaged range `fault`, if a peer supplied them. Those entries may have been
        committed, so they must not be truncated.

        Returns the rest of the range for the caller to truncate, or None if the entries could not be written.
        """
        if not found.front or found.has_as_much is not None:
            return fault
        last = found.front[-1]
        front = evolve(fault, last_index=last.index, end=last.end, next_crc=last.head_crc)
        # These entries cannot be verified to be the lost ones.
        await self._meta.save_recovering(True)
        if not await self._write(front, evolve(found, entries=found.front, supplier=found.front_of), was_open=True):
            return None
        return evolve(fault, first_index=last.index + 1, position=last.end, prev_crc=last.head_crc)

    async def _write(self, fault: FaultyRange, found: _Found, *, was_open: bool) -> bool:
        """Replace the damaged range `fault` with the entries that a peer supplied in `found`. Returns False if that
        fails but may succeed later.

        `was_open` means that no intact entry follows the range.
        """
        if was_open and not self._ends_with_what_was_acknowledged(fault):
            # Persist this first: the node has lost anything that it acknowledged after these entries.
            await self._meta.save_recovering(True)
        try:
            await self._env.run_in_thread(
                write_repair, self._env.files, self._folder, self._segment_bytes, fault, found.entries
            )
        except LogDamaged as error:
            self._log.error("entries of a peer do not fit", peer=found.supplier, error=str(error))
            found.others[str(found.supplier)] = f"sent entries that do not fit: {error}"
            return False
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise
            found.others["this node"] = f"has no disk space for the repair: {error}"
            return False
        self.repaired += 1
        self._log.warning(
            "damaged entries replaced by a peer's",
            first=fault.first_index,
            last=fault.last_index,
            peer=found.supplier,
            was_open=was_open,
        )
        return True

    def _ends_with_what_was_acknowledged(self, fault: FaultyRange) -> bool:
        """Return whether this node certainly acknowledged no entry after the damaged range. That can be known only
        after a clean stop, or if the damage was found while serving."""
        saved = self._meta.saved
        if self._last_written is not None:
            acknowledged = self._last_written.index
        elif saved.clean:
            acknowledged = saved.durable_index
        else:
            return False
        return fault.last_index is not None and acknowledged <= fault.last_index

    def _was_never_committed(self, found: _Found) -> bool:
        """Return whether so many voters lack the damaged entries that no quorum can have committed them. False if the
        voters are unknown."""
        never = sum(1 for voter in self._voters if voter in found.absent and voter != self._node_id)
        return never > 0 and len(self._voters) - never < majority(len(self._voters))

    async def _truncation_obstacle(self, fault: FaultyRange) -> str:
        """Return the reason why the log cannot be truncated at the damaged range `fault`, or "" if it can.

        Once retention has deleted the start of the log, the state can be rebuilt only from a checkpoint. Truncation
        then requires a checkpoint that is older than the damage.
        """
        if fault.first_index not in self._obstacles:
            covers = 0
            if self._first_index > 1:
                read = partial(read_checkpoint, self._env.files, self._folder, up_to=fault.first_index - 1)
                found = await self._env.run_in_thread(read)
                covers = found.index if found is not None else 0
            self._obstacles[fault.first_index] = (
                ""
                if covers >= self._first_index - 1
                else f"entries from {fault.first_index} on cannot be dropped: the log begins at entry "
                f"{self._first_index}, and every checkpoint is of a later entry; restore a backup"
            )
        return self._obstacles[fault.first_index]

    async def _truncate(self, fault: FaultyRange, found: _Found, text: str) -> None:
        # Persist this first: the node may have acknowledged the entries that it now drops.
        await self._meta.save_recovering(True)
        await drop_open_fault(self._env, self._folder, self._segment_bytes, self._meta, fault)
        self.dropped += 1
        self._log.warning(
            text,
            first=fault.first_index,
            last=fault.last_index,
            supplier=found.has_as_much,
            never_had=sorted(found.absent),
        )


async def widened(client: FetchClient, peer: str, own: LogStore, fault: FaultyRange) -> FaultyRange | None:
    """Return the damaged range `fault`, extended backwards to where the local log `own` diverges from the peer's log.

    This is needed if the entries before the damage look intact but are wrong, for example because a segment was
    replaced by an older copy. Repairing the wider range is safe, because the peer's entries are still verified against
    the intact entry after the range.

    Returns None if the range needs no widening or the peer gives no definite response. Raises LogDamaged if more local
    damage is found; the caller must then reopen the log.
    """
    low, high = own.first_index - 1, fault.first_index - 1
    if low >= high or await _has(client, peer, own, high) is not False or not await _follows(client, peer, own, low):
        return None
    while high - low > 1:
        index = _intact(own, low, high)
        if index is None:
            break
        there = await _has(client, peer, own, index)
        if there is None:
            return None
        low, high = (index, high) if there else (low, index)
    crc = own.head_crc_at(low)
    assert crc is not None
    damaged = next((each for each in own.faults if each.first_index == low + 1), None)
    position = own.end_of(low) if damaged is None else damaged.position
    return evolve(fault, first_index=low + 1, position=position, prev_crc=crc)


def _intact(own: LogStore, low: int, high: int) -> int | None:
    """Return the index of an undamaged entry about halfway between `low` and `high`, or None."""
    middle = (low + high) // 2
    for fault in own.faults:
        if fault.first_index <= middle <= (fault.last_index or middle):
            middle = fault.first_index - 1 if fault.first_index - 1 > low else (fault.last_index or high) + 1
    return middle if low < middle < high else None


async def _has(client: FetchClient, peer: str, own: LogStore, index: int) -> bool | None:
    """Return whether `peer` has the same entry at `index` as the local log `own`, or None if the peer gives no definite
    response."""
    (entry,) = own.entries(index, 1)[:1]
    response = await client.ask(peer, FetchKind.ENTRIES, index, index, entry.prev_crc)
    if not response.is_ok:
        return False if response.status in _NOT_THERE else None
    try:
        return parse_entry(response.data).head_crc == entry.head_crc
    except BadFrame:
        return None


async def _follows(client: FetchClient, peer: str, own: LogStore, index: int) -> bool:
    """Return whether `peer` has entry `index + 1`, and its log matches the local log `own` at entry `index`."""
    crc = own.head_crc_at(index)
    assert crc is not None
    return (await client.ask(peer, FetchKind.ENTRIES, index + 1, index + 1, crc)).is_ok


def _how_far(entries: list[Entry]) -> tuple[int, int]:
    return (entries[-1].term, len(entries)) if entries else (0, 0)


def _why(fault: FaultyRange, found: _Found) -> str:
    """Describe a damaged range and each peer's reason for not supplying it."""
    responses = {**found.absent, **found.others} or {"": "no peer is connected"}
    return f"{fault} ({'; '.join(f'{peer} {text}'.strip() for peer, text in sorted(responses.items()))})"


class NullPeerEvents:
    """Ignores all Raft messages and connection events, so that a node under repair appears to be down."""

    def on_message(self, peer: str, message: object) -> bool:
        return True

    def on_app_message(self, peer: str, payload: bytes) -> None:
        return

    def on_trim_wanted(self, peer: str, wanted: object) -> None:
        return

    def on_peer_up(self, peer: str) -> None:
        return

    def on_peer_lost(self, peer: str, hard: bool) -> None:
        return

    def iterate_now(self) -> None:
        return
