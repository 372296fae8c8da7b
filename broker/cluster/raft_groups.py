"""Decides which other Raft groups this one expects, and so must hear from before a poll is complete.

A Raft group is expected once it is configured, listed by a name server, or has polled this one. It is forgotten when
an operator declares it gone, or when its drain ends, which takes three steps:

1. It is *closed*, so that it gains no message or subscription.
2. Each other Raft group confirms that it has learned the closed one's holds and subscriptions.
3. It is *released*. The others forget it, and never learn from it again, because it can miss changes from now on.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from broker.peer_versions import RAFT_GROUPS_SINCE, upgrade_problem
from broker.service import Done, ErrorCode, Failure, ignore_result
from broker.state.known_subscribers import RAFT_GROUPS_MAX
from broker.state.proposer import is_committed

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

NAME_CHARS_MAX: Final = 255
"""A Raft group with a longer name is learned only from the name servers."""
UNDO_WITHIN_S: Final = 30.0
"""How long `quorate raft drain --undo` may take from making the others expect a Raft group to ending its drain."""


async def log_if_upgraded(state: BrokerState, ops: list[tuple[Any, ...]]) -> bool:
    """Log what was learned from other Raft groups, unless a member cannot read it. Return False if that fails."""
    is_due = ops and not state.raft.older_members(RAFT_GROUPS_SINCE)
    return not is_due or await is_committed(partial(state.proposer.propose_ops, ops))


class ExpectedRaftGroups:
    """Maintains the replicated table of other Raft groups. `poll_soon()` starts a poll of them."""

    def __init__(self, state: BrokerState, poll_soon: Callable[[], None]) -> None:
        self._state = state
        self._table = state.tables.raft_groups
        self._poll_soon = poll_soon
        self.missing: set[str] = set()
        """The expected Raft groups that the name servers lacked at the last poll."""
        self._learned: dict[str, int] = {}
        """The `closed_ms` of each closed Raft group from which nothing is left to learn."""
        self.no_room = ""
        """What to do about the subscriptions that the last poll could not store, if there are any."""
        self._undoing_until_s = 0.0
        """Until then, no poll forgets a Raft group, because its `is_released` may be about to end."""
        self._table.on_forgetting = self._forgetting

    def __contains__(self, name: str) -> bool:
        return name in self._table.names or name in self._state.holds.configured

    def _forgetting(self, name: str) -> None:
        if self._state.raft.is_serving:  # a replayed removal is older than this node's configuration
            self._state.holds.configured.discard(name)

    # ----------------------------------------------------------------------------------------------------------- polls

    def note_poller(self, name: str) -> None:
        """Count a Raft group from its first poll on. Until this one's next poll, it could gain subscribers and fail."""
        state, known = self._state, self._table.names
        if name in ("", state.config.broker_name) or name in known:
            return
        state.holds.note_listed(True)
        has_room = len(known) < RAFT_GROUPS_MAX and len(name) <= NAME_CHARS_MAX
        if has_room and not state.raft.older_members(RAFT_GROUPS_SINCE):
            state.proposer.propose_op(("raft_group_put", name), ignore_result)

    async def note_listed(self, up: Set[str]) -> bool:
        """Record which other Raft groups a name server lists. Return False if that fails."""
        state = self._state
        unseen = state.holds.configured - self._table.names - up
        if not await log_if_upgraded(state, [("raft_group_put", name) for name in sorted(unseen)]):
            return False
        state.holds.note_listed(bool(up))
        before, self.missing = self.missing, self._table.names - up
        for name in sorted(self.missing - before):
            state.log.warning("finished tasks are kept until another Raft group returns or is given up", group=name)
        return True

    async def note_running(self, name: str) -> None:
        """Expect a Raft group that has responded, and whose drain has not finished."""
        if name not in self._table.names:
            await log_if_upgraded(self._state, [("raft_group_put", name)])

    async def note_silent(self, name: str) -> None:
        """Expect a listed Raft group that does not respond, so that followers wait for it too."""
        if name not in self._table.forgotten:
            await self.note_running(name)

    def note_no_room(self, groups: Mapping[str, str]) -> None:
        """Record, by topic, a consumer group whose subscription does not fit into this Raft group's tables."""
        state, before = self._state, self.no_room
        examples = ", ".join(f"{group} to {topic}" for topic, group in islice(groups.items(), 3))
        self.no_room = examples and (
            f"{state.config.broker_name} has no room (TOPIC_OFFSETS, GROUP_TOPICS or CATALOG_BYTES) for subscriptions "
            f"from other Raft groups, such as {examples}: delete unused consumer groups, or as an administrator, run "
            "`quorate group create GROUP --topic TOPIC` for each group of those topics"
        )
        if self.no_room and self.no_room != before:
            state.log.warning("some topics keep their held messages, and a drain cannot finish", reason=self.no_room)

    def note_learned(self, name: str, closed_ms: int) -> None:
        """Record that a Raft group's listing is stored whole."""
        if closed_ms:
            self._learned[name] = closed_ms

    async def note_released(self, name: str) -> None:
        """Forget a Raft group whose drain has finished."""
        self._learned.pop(name, None)
        if self._state.env.clock.monotonic() >= self._undoing_until_s:
            self._state.holds.configured.discard(name)
            if name in self._table.names:
                await log_if_upgraded(self._state, [("raft_group_del", name)])

    # -------------------------------------------------------------------------------------------------------- requests

    def outage_problem(self, listed: str | None, consequence: str) -> str | None:
        """Return an error message if another Raft group would miss a request that is meant for all of them.

        `listed` has a line for each Raft group that gets the request. Without it, the last poll shows which are down.
        """
        known = self._table.names
        if not (down := known & self.missing if listed is None else known - set(listed.splitlines())):
            return None
        return (
            f"Raft group {min(down)} is down, and would {consequence}: start it first, or if it is gone for good, run "
            f"`quorate raft forget {min(down)}`"
        )

    def expect(self, name: str, done: Done) -> None:
        """Undo `forget`, because that Raft group's drain is about to end."""
        state = self._state
        self._undoing_until_s = state.env.clock.monotonic() + UNDO_WITHIN_S
        if state.raft.older_members(RAFT_GROUPS_SINCE) or len(name) > NAME_CHARS_MAX:
            state.proposer.after_in_flight(done)
        else:
            state.proposer.propose_op(("raft_group_put", name), done)

    def close(self, listed: str | None, done: Done) -> None:
        """Close this Raft group to clients, unless it is not draining. See `outage_problem` for `listed`."""
        if problem := self.outage_problem(listed, "neither report its subscribers nor learn those of this one"):
            done(Failure(ErrorCode.FAILED, problem))
        else:
            self._propose(("raft_group_closed",), done)

    def release(self, closed_ms: int, done: Done) -> None:
        """Release this Raft group, if it has stayed closed since `closed_ms`."""
        text = f"{self._state.config.broker_name} was opened again meanwhile: repeat `quorate raft drain`"

        def logged(failure: Failure | None) -> None:
            done(failure or (None if self._state.topics.is_released else Failure(ErrorCode.FAILED, text)))

        self._propose(("raft_group_released", closed_ms), logged)

    def confirm_learned(self, name: str, closed_ms: int, done: Done) -> None:
        """Succeed once a poll has learned all from the Raft group that was closed at `closed_ms`."""
        if self._learned.get(name) == closed_ms:
            self._state.proposer.after_in_flight(done)
        else:
            self._await_poll(name, done)

    def forget(self, name: str, done: Done, *, is_released: bool = False) -> None:
        """Stop waiting for a Raft group that is gone for good.

        A Raft group that `is_released` is forgotten only by a poll, because an earlier poll could otherwise undo that.
        """
        self._undoing_until_s = 0.0
        if is_released:
            self._await_poll(name, done)
        elif name in self._table.names:
            self._propose(("raft_group_del", name), done)
        else:
            self._state.proposer.after_in_flight(done)

    def _await_poll(self, name: str, done: Done) -> None:
        """Make the client repeat its request after a poll, unless the Raft group is not expected."""
        state = self._state
        if name not in self or state.raft.older_members(RAFT_GROUPS_SINCE):
            state.proposer.after_in_flight(done)
            return
        self._poll_soon()
        step = self.no_room or f"keep both running, let it reach {name}"
        text = f"{state.config.broker_name} has yet to learn the holds and subscriptions of {name}"
        done(Failure(ErrorCode.UNAVAILABLE, f"{text}: {step}, and try again"))

    def _propose(self, op: tuple[Any, ...], done: Done) -> None:
        if problem := upgrade_problem(self._state.raft, RAFT_GROUPS_SINCE, "forget a Raft group"):
            done(Failure(ErrorCode.FAILED, problem))
        else:
            self._state.proposer.propose_op(op, done)
