"""The leader's side of log replication: which messages go to which peer, and when (Raft 5.3).

Each peer is in one of three states (`transitions.PEER_TRANSITIONS`).

PROBE: the leader sends one message at a time until the logs are known to match.

REPLICATE: entries are pipelined, and `next_index` moves back only on a rejection. The in-flight window is 64 messages
or 8 MiB; heartbeats and commit index updates bypass it. Replies from another term, from before a rejection or from an
old connection are dropped.

If exactly one entry is uncommitted, the leader first sends it to just enough of the fastest peers for a quorum. Sending
it to all peers would delay the commit, especially if they share a machine. The remaining peers are *spared*: they get
the entry in a batch after `spare_pause`, or at once if a fast peer does not reply. With flush = "sync", the third
replica also masks a slow sync of the leader. So peers are then spared only after a quick commit that included the
leader.

SEGMENTS: the peer needs trimmed entries or is too far behind. It gets a `SegmentsOffer` in place of each heartbeat, and
no entries. The offer names the first entry that the leader will replicate, and the peer fetches all earlier ones as
whole segments, from any node. Each reply names the peer's last entry, and counts for check quorum. Once the peer's log
reaches the offered index, the peer is probed again, so the consistency check still prevents gaps.

Under load, the log grows so fast that a peer may still be far behind after it has installed the segments. The leader
then replicates to it normally, since a second fetch would leave the peer just as far behind.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set

from dledger.core import effects as fx
from dledger.core.catch_up import bytes_behind, first_to_send, is_far_behind
from dledger.core.config import RaftConfig
from dledger.core.errors import RemoteError
from dledger.core.messages import Append, AppendReply, SegmentsOffer
from dledger.core.outbox import Outbox
from dledger.core.progress import Progress
from dledger.core.quorum import quorum_mark
from dledger.core.raft_log import RaftLog
from dledger.core.transitions import PeerCause, PeerState
from dledger.core.types import Entry

PROBE_BYTES_MAX = 64 * 1024
"""The size limit of a probe, an Append that tests whether a peer's log matches. It is small because the peer may reject
it."""
SPARED_ENTRIES_MAX = 32
"""A spared peer gets its batch once it has this many entries. A larger one would delay the next commits."""
QUICK_SYNC_COMMIT_SECONDS = 0.004
"""With flush = "sync", a fast disk commits within this time even if the CPU is short, when fewer messages help most.
Slower commits are dominated by the disks or the network."""


class Replication:
    """Replicates the leader's log to its peers and tracks their progress. Only a leader has peers to track.

    Messages are sent without waiting for the term to be saved, because a leader saves its term before it is elected.
    """

    __slots__ = (
        "_config",
        "_log",
        "_may_spare",
        "_outbox",
        "_quorum_since",
        "_sent_at",
        "_seq_of_gone",
        "prefers_segments",
        "progress",
        "spares",
        "term",
    )

    def __init__(self, config: RaftConfig, log: RaftLog, outbox: Outbox) -> None:
        self._config = config
        self._log = log
        self._outbox = outbox
        self.prefers_segments = True
        """Whether a peer that is far behind replaces its log, even though replication could extend it."""
        self.term = 0
        self.progress: dict[str, Progress] = {}
        self._seq_of_gone: dict[str, int] = {}
        self._quorum_since = 0.0
        self._sent_at = 0.0
        """When entries were last sent to a peer."""
        self._may_spare = not config.sync
        self.spares = 0
        """How many followers the leader can do without and still have a quorum. Always 0 if the group has a learner."""

    def begin(self, term: int, now: float) -> None:
        """Start replicating as the leader of `term`. Call `track` afterwards to add the peers."""
        self.term = term
        self._seq_of_gone = {}
        self._quorum_since = now

    def end(self) -> None:
        self.progress = {}

    def track(self, wanted: Set[str], unreachable: Set[str], now: float) -> None:
        """Make `wanted` the set of peers that the leader replicates to, by creating and removing their `Progress`
        objects."""
        for peer in sorted(wanted - self.progress.keys()):
            self.progress[peer] = Progress(
                peer,
                self._log.last_index + 1,
                now,
                is_connected=peer not in unreachable,
                seq=self._seq_of_gone.get(peer, 0),
            )
        for peer in sorted(self.progress.keys() - wanted):
            self._seq_of_gone[peer] = self.progress.pop(peer).seq

    # Peer status

    def of(self, peers: Iterable[str]) -> list[Progress]:
        return [self.progress[peer] for peer in peers]

    def is_near(self, progress: Progress) -> bool:
        """Return whether a peer is close enough to the end of the log to become a voter or the leader."""
        behind = bytes_behind(self._log.view, progress.written, self._log.position_end)
        return behind is not None and behind <= self._config.promote_lag_bytes_max

    def has_caught_up(self, peer: str) -> bool:
        progress = self.progress[peer]
        return progress.is_connected and progress.state is PeerState.REPLICATE and self.is_near(progress)

    def is_alive(self, peer: str, now: float) -> bool:
        """Return whether a peer is connected and has replied to this leader within the election timeout."""
        progress = self.progress[peer]
        is_recent = now - progress.last_reply_at < self._config.election_timeout_min
        return progress.is_connected and progress.reply_seq > 0 and is_recent

    def quorum_contact(self, now: float, voting_peers: Iterable[str], *, is_voter: bool) -> float:
        """Return the time at which this leader last heard from a quorum of the voters.

        If `is_voter`, the leader is a voter itself, and counts as heard from at `now`.
        """
        contacts = [max(self.progress[peer].last_reply_at, self._quorum_since) for peer in voting_peers]
        if is_voter:
            contacts.append(now)
        return quorum_mark(contacts)

    def reset_quorum_timer(self, now: float) -> None:
        """Restart the check-quorum timeout, after which a leader steps down unless a quorum has replied.

        Called after this process was paused, because it could not read any replies during the pause.
        """
        self._quorum_since = now

    # Connections and replies

    def set_connected(self, progress: Progress, is_connected: bool) -> None:
        """Record that a peer has connected or disconnected, and reset its `next_index` to the end of the leader's log.

        The old progress cannot be trusted: in-flight messages may be lost, and the peer may have fetched segment files
        or lost its disk since its last reply.
        """
        progress.is_connected = is_connected
        progress.change(PeerCause.CONNECTION)
        progress.next_index = self._log.last_index + 1

    def take_reply(self, now: float, progress: Progress, message: AppendReply) -> bool | None:
        """Process a peer's reply to an AppendEntries message. The caller has checked that the reply's term is current.

        Returns None if the reply is stale, and otherwise whether the peer's written or durable index advanced. Raises
        RemoteError for a reply to a message that was never sent.
        """
        seq = message.seq
        if seq > progress.seq or message.written > self._log.last_index or message.durable > message.written:
            raise RemoteError(f"{progress.peer} replies to a message that was never sent: {message}")
        if seq <= progress.stale_seq or seq < progress.reply_seq:
            return None
        progress.reply_seq = seq
        progress.last_reply_at = now
        progress.disk_ok = message.disk_ok
        progress.note_replied(seq)
        has_advanced = False
        if message.written > progress.written:
            progress.written = message.written
            has_advanced = True
        if message.durable > progress.durable:
            progress.durable = message.durable
            has_advanced = True
        if not message.ok:
            self.step_back(progress, message)
        elif progress.state is PeerState.PROBE and seq >= progress.probe_seq:
            if self._is_far_behind(progress, progress.written):
                self._offer_segments(progress, PeerCause.FAR_BEHIND, progress.written)
            else:
                progress.change(PeerCause.MATCHED)
        elif progress.offered_at is not None and self.has_caught_up(progress.peer):
            progress.offered_at = None
        return has_advanced

    def step_back(self, progress: Progress, message: AppendReply) -> None:
        """Handle a follower's rejection of an AppendEntries message.

        Uses the hint in the reply to move `next_index` back to where the two logs may still match. If the follower is
        too far behind, tells it to fetch whole segment files instead.
        """
        agreed, agreed_term = self._log.last_not_above(message.hint_index, message.hint_term)
        # A follower's written and durable indexes can decrease only across connections, after a power loss.
        progress.written = min(progress.written, message.hint_index)
        progress.durable = min(progress.durable, message.hint_index)
        # If the term is above the hinted one, the search has ended at our first entry without finding agreement.
        can_agree = agreed_term <= message.hint_term
        if progress.state is PeerState.SEGMENTS:
            if can_agree and agreed >= progress.segments_until - 1:
                progress.change(PeerCause.REACHED)
                progress.next_index = agreed + 1
        elif not can_agree:
            self._offer_segments(progress, PeerCause.BELOW_FIRST, message.hint_index)
        elif self._is_far_behind(progress, agreed):
            self._offer_segments(progress, PeerCause.FAR_BEHIND, agreed)
        else:
            progress.change(PeerCause.REJECTED)
            progress.next_index = agreed + 1

    def _is_far_behind(self, progress: Progress, index: int) -> bool:
        if progress.offered_at is not None and index > progress.offered_at:
            return False  # the peer has just installed segments
        log = self._log
        return self.prefers_segments and is_far_behind(
            log.view, index, log.commit_index, log.position_end, self._config
        )

    def _offer_segments(self, progress: Progress, cause: PeerCause, peer_index: int) -> None:
        log = self._log
        progress.change(cause)
        progress.offered_at = peer_index
        progress.segments_until = first_to_send(log.view, log.commit_index, log.position_end, self._config)
        progress.next_index = progress.segments_until

    # Sending

    def note_durable_commit(self, now: float, *, is_own: bool) -> None:
        """Record a commit with flush = "sync". `is_own` means that the leader's own sync has ended."""
        self._may_spare = is_own and now - self._sent_at < QUICK_SYNC_COMMIT_SECONDS

    def end_iteration(self, now: float, *, can_spare: bool = True) -> None:
        """Send each peer the messages that it needs next, such as new entries or a new commit index.

        If `can_spare` is True and the faster peers form a quorum, the slower peers may get their entries up to
        `spare_pause` later, in one batch.
        """
        config, log = self._config, self._log
        is_sparing = can_spare and self._may_spare and self.spares and config.spare_pause
        peers = self._without_spared(now) if is_sparing else self.progress.values()
        for progress in peers:
            if progress.state is PeerState.REPLICATE:
                while (
                    progress.next_index <= log.last_index
                    and len(progress.inflight) < config.window_messages_max
                    and progress.inflight_bytes < config.window_bytes_max
                ):
                    entries = log.view.entries(progress.next_index, config.message_bytes_max)
                    if not entries and progress.next_index >= log.view.first_index:
                        break  # the entries are being read from the disk
                    self._send_append(now, progress, entries)
                    if not entries:
                        break
                if progress.commit_sent < log.commit_index:
                    # Followers serve reads up to their commit index, so they get the new one at once, regardless of the
                    # window.
                    self._send_append(now, progress, ())
            elif not progress.is_probe_sent and progress.is_connected:
                if progress.state is PeerState.PROBE:
                    self._probe(now, progress)
                else:
                    self._send_offer(now, progress)

    def _without_spared(self, now: float) -> Iterable[Progress]:
        """Return the peers that should be sent entries now.

        If only one request is uncommitted, the leader first sends it to just enough of the fastest peers for a quorum.
        This lowers the commit latency. The slower peers are skipped (*spared*) for up to `spare_pause` seconds.
        """
        log, peers = self._log, self.progress.values()
        uncommitted = log.last_index - log.commit_index
        if uncommitted == 2 and not any(entry.count for entry in log.view.entries(log.last_index, 1)):
            uncommitted = 1  # an entry without records, such as the pop behind a send, adds little
        if uncommitted != 1:
            return peers
        served = sorted(peers, key=self._slowness)
        others = served[-self.spares :]
        del served[-self.spares :]
        for progress in served:
            if progress.inflight or progress.state is not PeerState.REPLICATE:
                return peers
        recent = now - self._config.spare_pause
        for progress in others:
            since = progress.last_sent_at if progress.spared_since is None else progress.spared_since
            is_small = 0 <= log.last_index - progress.next_index < SPARED_ENTRIES_MAX - 1
            if since > recent and progress.state is PeerState.REPLICATE and is_small:
                progress.spared_since = since
            else:
                served.append(progress)
        return served

    def _slowness(self, progress: Progress) -> tuple[int, float]:
        """Return a sort key that puts the fastest peer first. Peers are ranked by how many entries they have stored as
        the flush mode requires, then by how early their latest reply arrived."""
        return -(progress.durable if self._config.sync else progress.written), progress.last_reply_at

    def send_heartbeats(self, now: float) -> None:
        """Send a heartbeat to every peer that has not recently been sent a message, or has not recently replied.

        A peer with a slow disk replies late to entries, because it must write them first. It replies to a heartbeat at
        once, so the leader can tell that it is alive.
        """
        recent = now - self._config.heartbeat / 2
        silent = now - self._config.heartbeat
        for progress in self.progress.values():
            if progress.last_sent_at <= recent or progress.last_reply_at < silent:
                self.send_heartbeat(now, progress)

    def send_heartbeat(self, now: float, progress: Progress) -> None:
        """Send a heartbeat to one peer, even if the limit on in-flight messages to that peer is reached.

        The peer runs the consistency check on a heartbeat too, so a diverged log is repaired even in an idle group
        (braft#292).
        """
        if progress.state is PeerState.SEGMENTS:
            self._send_offer(now, progress)
        else:
            self._send_append(now, progress, ())

    def _probe(self, now: float, progress: Progress) -> None:
        entries: Sequence[Entry] = ()
        if progress.next_index <= self._log.last_index:
            bytes_max = min(PROBE_BYTES_MAX, self._config.message_bytes_max)
            entries = self._log.view.entries(progress.next_index, bytes_max)
            if entries and len(entries[0].frame) > bytes_max:
                entries = ()
        self._send_append(now, progress, entries)
        progress.is_probe_sent = True
        progress.probe_seq = progress.seq

    def _send_append(self, now: float, progress: Progress, entries: Sequence[Entry]) -> None:
        log = self._log
        prev_index = progress.next_index - 1
        if prev_index == log.last_index:
            prev_term, prev_crc = log.last_term, log.last_crc
        elif prev_index == progress.prev_index and prev_index >= log.view.first_index - 1:
            prev_term, prev_crc = progress.prev_term, progress.prev_crc
        else:
            term, crc = log.view.term_at(prev_index), log.view.head_crc_at(prev_index)
            if term is None or crc is None:
                # Trimmed meanwhile.
                self._offer_segments(progress, PeerCause.BELOW_FIRST, prev_index)
                self._send_offer(now, progress)
                return
            prev_term, prev_crc = term, crc
        progress.seq += 1
        message = Append(self.term, prev_index, prev_term, prev_crc, log.commit_index, progress.seq, entries)
        progress.last_sent_at = now
        progress.commit_sent = log.commit_index
        if entries:
            progress.spared_since, self._sent_at = None, now
            last = entries[-1]
            progress.note_sent(sum([len(entry.frame) for entry in entries]))
            progress.next_index = last.index + 1
            progress.prev_index, progress.prev_term, progress.prev_crc = last.index, last.term, last.head_crc
        self._outbox.effects.append(fx.Send(progress.peer, message))

    def _send_offer(self, now: float, progress: Progress) -> None:
        # Retention may have trimmed more meanwhile.
        progress.segments_until = max(progress.segments_until, self._log.first_index)
        progress.next_index = progress.segments_until
        progress.seq += 1
        progress.last_sent_at = now
        progress.is_probe_sent = True
        offer = SegmentsOffer(self.term, progress.seq, progress.segments_until, self._log.commit_index)
        self._outbox.effects.append(fx.Send(progress.peer, offer))
