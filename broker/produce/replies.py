"""The reply service of request-reply messaging: pushes a consumer's reply to the client that sent the request.

The leader first looks for the requester among its own connections, and then relays the reply to the other nodes. After
a failover, the requester may not be connected to any node. The leader then keeps the reply until the requester
reconnects or its request times out.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, Protocol

import trio
from attrs import Factory, define, frozen

from broker.access.service import client_key
from broker.jobs import JOB_BYTES, Jobs
from broker.peer_messages import PUSH_OUTCOME, PUSH_REPLY, first_request_id
from broker.peer_versions import RELAYED_REPLIES_SINCE, REQUESTER_USERS_SINCE
from broker.produce.properties import requester_of, split_requester, user_suffix
from broker.service import Callback, Caller, ErrorCode, Failure
from broker.shares import RecentRows, Shares, user_of
from broker.state.topics import is_system_topic, topic_config_text
from broker.steps import by_weight
from broker.storage.records import SYS_TRANSACTION_MASK, find_property, int_or_zero, properties_dict
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._limits import CLIENT_ID_CHARS
from quorate.access.windows import Windows
from quorate.remoting.message import host_to_bytes
from quorate.remoting.names import validate_topic

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.consume.clients import ClientTable
    from broker.loop import NodeLoop
    from broker.produce.request import SendRequest
    from broker.produce.service import SendService
    from broker.settings import BrokerSettings
    from broker.state.machine import BrokerState
    from quorate.access.control import Principal

PUSH_S: Final = 2.0
"""How long to wait for a requester to confirm a pushed reply.

This is shorter than the time that a follower waits for the leader's response to a forwarded request.
"""
PUSHES_MAX: Final = 1_024
"""Maximum number of replies that are being pushed to requesters at the same time."""
REPLIER_JOBS: Final = 8
"""A user may push this many replies to another, or to itself, even if the requester's share is used up."""
GUARANTEED_MAX: Final = 64
"""Bounds those replies of one user to all requesters together."""
REPLIER_BYTES: Final = 24 * 1024 * 1024
"""While this much of one user's replies is on its way to another user, further ones are rejected."""
KEPT_MAX: Final = 10_000
KEPT_BYTES_MAX: Final = 16 * 1024 * 1024
KEPT_S_MAX: Final = 60.0
"""Maximum time that a reply is kept for a disconnected requester."""
POLL_S: Final = 0.25

_WIRE_VERSION: Final = 1
_HEAD = struct.Struct("<BBQ")
"""The start of a relay message: kind, wire version, request id."""
_NAME_LENGTH = struct.Struct("<H")

TAKEN: Final = b"taken"
ABSENT: Final = b"absent"
FAILED: Final = b"failed"
"""The outcomes of pushing a reply to its requester, as one node reports them to another."""
_FOUND: Final = b"found "
"""Reported before the outcome, with the name of the requester's user appended."""

SENDERS_MAX: Final = 100_000
CONNECTIONS_TRIED: Final = 8
"""How many of a client's connections may get a reply. They are those with the latest heartbeats."""


class ReplyPush(Protocol):
    """An encoded reply, ready for delivery to the requester."""

    @property
    def nbytes(self) -> int: ...

    def encode(self) -> bytes:
        """Serialize the reply, so that another node of the Raft group can deliver it."""

    async def deliver(self, requester: Caller, timeout_s: float) -> bytes:
        """Send the reply on the requester's connection, and wait up to `timeout_s` for the response.

        Returns TAKEN if the requester accepted the reply, ABSENT if it has disconnected, and FAILED otherwise.
        """


@frozen
class ReplyResult:
    """The outcome of storing and pushing a reply."""

    queue_id: int
    queue_offset: int
    position: int | None
    """The reply's position in the log, or None if it was not stored."""
    push_error: str | None
    """The reason why the requester did not get the reply, or None if it did."""


@define(eq=False)
class _PeerQuery:
    """Tracks the attempts of the other nodes to deliver one reply to its requester."""

    client_id: str
    waiting: set[str] = Factory(set)
    outcome: bytes = ABSENT
    done: trio.Event = Factory(trio.Event)


@define(eq=False)
class _Kept:
    push: ReplyPush
    until: float
    user: str


class Requesters:
    """Finds the connection of a client that waits for a reply (request-reply messaging).

    Client ids are learned from heartbeats, and also from messages that expect a reply. Heartbeats alone are not enough,
    because a new leader may wait 30 s for a client's next one.
    """

    def __init__(self, clients: ClientTable, access: AccessService) -> None:
        self._access = access
        self._clients = clients
        self._senders: RecentRows[int, tuple[Caller, Principal | None]] = RecentRows(SENDERS_MAX)
        """By `client_key`, the connection and user of a client's latest request."""

    def note(self, caller: Caller, topic: str, properties: bytes) -> None:
        """If this message expects a reply, remember `caller` as the connection to which the reply must go.

        A message with CLUSTER has been delivered before, so it may not come from the requester.
        """
        client_id = requester_of(topic, properties)
        if client_id is None or len(client_id) > CLIENT_ID_CHARS or find_property(properties, b"CLUSTER\x01"):
            return
        if self._access.claim_client_id(caller.principal, client_id.decode()) is None and not caller.is_forwarded:
            self._senders.put(user_of(caller.principal), client_key(client_id.decode()), (caller, caller.principal))

    def find(self, reply_to: str) -> Caller | None:
        """Return the open connection to this node of the client, and any user, that a REPLY_TO_CLIENT names."""
        client_id, suffix = split_requester(reply_to)
        sender = self._senders.get(client_key(client_id))
        newest = islice(self._clients.producer_connections(client_id), CONNECTIONS_TRIED)
        for caller, principal in chain(newest, [sender] if sender else ()):
            is_usable = not caller.is_closed and (not suffix or suffix == user_suffix(user_of(principal)))
            if is_usable and self._access.may_receive_reply(principal, client_id):
                return caller
        return None

    def forget_closed(self) -> None:
        """Drop connections that have ended, as many as fit into a step."""
        closed = (name for name, (caller, _principal) in self._senders.items() if caller.is_closed)
        for name in list(islice(closed, SENDERS_MAX // 10)):
            self._senders.pop(name)


class ReplyRelay:
    """Delivers replies to requesters that are connected to any node of the Raft group. Start `run` before use."""

    def __init__(
        self, state: BrokerState, loop: NodeLoop, requesters: Requesters, decode: Callable[[bytes], ReplyPush]
    ) -> None:
        self._clock = state.env.clock
        self._raft = state.raft
        self._log = state.log
        self.requesters = requesters
        self._decode = decode
        self.jobs = Jobs(loop, PUSHES_MAX)
        self._queries: dict[int, _PeerQuery] = {}
        self._remote_users: dict[int, str] = {}
        """The users of the requesters that other nodes have found, by `client_key`."""
        self._windows = Windows[trio.Event]()
        self._next_id = first_request_id(state.env.ids)
        self._kept: dict[tuple[str, str], _Kept] = {}
        self._kept_count, self._kept_bytes = Shares(), Shares()
        self._work = trio.Event()
        loop.peer_messages.subscribe(self.receive, PUSH_REPLY, PUSH_OUTCOME)

    def user_charged(self, replier: Caller, client_id: str) -> str:
        """Return whose share a reply takes: its requester's if that is known, as one replier serves many."""
        if (requester := self.requesters.find(client_id)) is not None:
            return user_of(requester.principal)
        return self._remote_users.get(client_key(client_id)) or user_of(replier.principal)

    async def push(self, client_id: str, push: ReplyPush, window: str = "") -> bytes:
        """Deliver the reply to the client through this node or a peer, within the window of that name. Cancel-safe.

        Returns TAKEN if the client accepted the reply, ABSENT if the client was not found, and FAILED otherwise.
        """
        outcome = await self._push_here(client_id, push)
        if outcome is not ABSENT:
            return outcome
        request_id, self._next_id = self._next_id, self._next_id + 1
        query = self._queries[request_id] = _PeerQuery(client_id)
        try:
            with self._clock.move_on_after(PUSH_S):
                if not self._windows.enter(window, admitted := trio.Event(), push.nbytes):
                    await admitted.wait()
                query.waiting = self._ask_peers(request_id, client_id, push)
                if query.waiting:
                    await query.done.wait()
        finally:
            del self._queries[request_id]
            for following in self._windows.leave(window, admitted):
                following.set()
        return query.outcome

    async def _push_here(self, client_id: str, push: ReplyPush) -> bytes:
        caller = self.requesters.find(client_id)
        if caller is None:
            await trio.lowlevel.checkpoint()
            return ABSENT
        return await push.deliver(caller, PUSH_S)

    def _ask_peers(self, request_id: int, client_id: str, push: ReplyPush) -> set[str]:
        """Pass a reply to the other nodes, and return those that will respond."""
        raft, name = self._raft, client_id.encode()
        head = _HEAD.pack(PUSH_REPLY, _WIRE_VERSION, request_id) + _NAME_LENGTH.pack(len(name))
        payload = b"".join((head, name, push.encode()))
        unable = {raft.node_id, *raft.older_members(RELAYED_REPLIES_SINCE)}
        return {peer for peer in sorted(raft.members.all) if peer not in unable and raft.send_app(peer, payload)}

    # ----------------------------------------------------------------------------------------------- peer messages

    def receive(self, peer_id: str, payload: bytes | memoryview) -> None:
        """Handle another node's request to deliver a reply to a client, or its response to such a request."""
        if len(payload) < _HEAD.size:
            return
        kind, version, request_id = _HEAD.unpack_from(payload)
        if version != _WIRE_VERSION:
            self._log.warning("a reply from another node has an unknown version", peer=peer_id, version=version)
        elif kind == PUSH_OUTCOME:
            self._take_outcome(peer_id, request_id, bytes(payload[_HEAD.size :]))
        else:
            self._push_for(peer_id, request_id, bytes(payload[_HEAD.size :]))

    def _push_for(self, peer_id: str, request_id: int, rest: bytes) -> None:
        try:
            (length,) = _NAME_LENGTH.unpack_from(rest)
            name_end = _NAME_LENGTH.size + length
            client_id = rest[_NAME_LENGTH.size : name_end].decode()
            push = self._decode(rest[name_end:])
        except (struct.error, ValueError) as error:
            self._log.warning("a reply from another node cannot be read", peer=peer_id, reason=str(error))
            return

        def report(outcome: bytes) -> None:
            self._raft.send_app(peer_id, _HEAD.pack(PUSH_OUTCOME, _WIRE_VERSION, request_id) + outcome)

        async def job() -> None:
            report(await self._push_here(client_id, push))

        if (requester := self.requesters.find(client_id)) is None:
            report(ABSENT)
            return
        if (user := user_of(requester.principal)) and peer_id not in self._raft.older_members(REQUESTER_USERS_SINCE):
            report(_FOUND + user.encode())
        if not self.jobs.start(job, lambda _failure: report(FAILED), peer_id, user=user):
            report(FAILED)

    def _take_outcome(self, peer_id: str, request_id: int, outcome: bytes) -> None:
        query = self._queries.get(request_id)
        if query is None:
            return  # another node was quicker, or the time was up
        if outcome.startswith(_FOUND):
            if len(self._remote_users) >= SENDERS_MAX:
                self._remote_users.clear()
            self._remote_users[client_key(query.client_id)] = outcome.removeprefix(_FOUND).decode(errors="replace")
            return
        query.waiting.discard(peer_id)
        if outcome != ABSENT:
            query.outcome = TAKEN if outcome == TAKEN else FAILED
        if query.outcome is TAKEN or not query.waiting:
            query.done.set()

    # ---------------------------------------------------------------------------------------------- absent clients

    def keep(self, client_id: str, correlation_id: str, push: ReplyPush, seconds: float, user: str) -> None:
        """Keep a reply for a disconnected requester, and push it if the client connects to this node within `seconds`.

        A later reply with the same `client_id` and `correlation_id` replaces this one.
        """
        key = client_id, correlation_id
        self._drop(key)
        nbytes = push.nbytes
        if (
            seconds > 0
            and self._kept_count.room(user, KEPT_MAX)
            and nbytes <= self._kept_bytes.room(user, KEPT_BYTES_MAX)
        ):
            self._kept[key] = _Kept(push, self._clock.monotonic() + min(seconds, KEPT_S_MAX), user)
            self._kept_count.add(user, 1)
            self._kept_bytes.add(user, nbytes)
            self._work.set()

    def _drop(self, key: tuple[str, str]) -> None:
        kept = self._kept.pop(key, None)
        if kept is not None:
            self._kept_count.add(kept.user, -1)
            self._kept_bytes.add(kept.user, -kept.push.nbytes)

    async def _push_kept(self, key: tuple[str, str], kept: _Kept) -> None:
        """Push a reply to a reconnected requester. Keep it for later if the requester has disconnected again."""
        if await self._push_here(key[0], kept.push) is ABSENT and key not in self._kept:
            self.keep(*key, kept.push, kept.until - self._clock.monotonic(), kept.user)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Deliver replies in the background until cancelled. Cancel-safe.

        This includes the replies that `keep` queues until their requester reconnects.
        """
        try:
            await self._push_kept_replies(task_status)
        finally:
            self.jobs.attach(None)

    async def _push_kept_replies(self, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            self.jobs.attach(nursery)
            task_status.started()
            while True:
                if not self._kept:
                    self._work = trio.Event()
                    await self._work.wait()
                await self._clock.sleep(POLL_S)
                now = self._clock.monotonic()
                for (key, kept), pause in by_weight(list(self._kept.items()), lambda _row: 1):
                    if pause:
                        await trio.lowlevel.checkpoint()
                    if self._kept.get(key) is not kept:
                        continue
                    if self.requesters.find(key[0]) is not None:
                        self._drop(key)
                        nursery.start_soon(self._push_kept, key, kept)
                    elif kept.until <= now:
                        self._drop(key)


class ReplyService:
    """Validates replies, pushes them to their requesters, and stores them if `storeReplyMessageEnable` is on."""

    def __init__(self, state: BrokerState, settings: BrokerSettings, sends: SendService, relay: ReplyRelay) -> None:
        self._state = state
        self._config = state.config
        self._settings = settings
        self._completer = sends.completer
        self._policy_of = sends.policy_of
        self.relay = relay
        self._pair_jobs, self._pair_bytes = Shares(), Shares()
        """The replies in progress for each pair of a requester's user and a replier's user."""
        self._guaranteed = Shares()
        self._rng = state.env.rng("broker.replies")

    def reply(self, caller: Caller, request: SendRequest, push: ReplyPush, done: Callback[ReplyResult]) -> None:
        """Push a reply to its requester and store it, in a background job. Call `done` after both steps."""
        reply_to = (find_property(request.properties, b"REPLY_TO_CLIENT\x01") or b"").decode()
        user, replier = self.relay.user_charged(caller, reply_to), user_of(caller.principal)
        jobs, pair = self.relay.jobs, f"{user} {replier}".strip()

        def count(sign: int) -> None:
            self._pair_jobs.add(pair, weight := sign * (1 + push.nbytes // JOB_BYTES))
            self._guaranteed.add(replier, weight * is_guaranteed)
            self._pair_bytes.add(pair, sign * push.nbytes)

        async def job() -> None:
            try:
                stored = trio.Event()
                queue_id, queue_offset, position = self._store(caller, request, stored)
                push_error = await self._push(request, push, user, pair)
                await stored.wait()
            finally:
                count(-1)
            done(ReplyResult(queue_id, queue_offset, position, push_error))

        # Any replier can address any requester, and so use up its share and fill its connection.
        is_guaranteed = not jobs.weight_for(user, push.nbytes) and self._pair_jobs.by_user.get(pair, 0) < REPLIER_JOBS
        is_guaranteed &= self._guaranteed.by_user.get(replier, 0) < GUARANTEED_MAX
        charged = "" if is_guaranteed else user
        has_room = replier == user or self._pair_bytes.by_user.get(pair, 0) < REPLIER_BYTES
        if (failure := self._validate(request)) is not None:
            done(failure)
        elif has_room and jobs.start(job, done, caller.peer_text, nbytes=push.nbytes, user=charged, worker=replier):
            count(1)
        else:
            done(Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many replies wait for their clients"))

    def _validate(self, request: SendRequest) -> Failure | None:
        name = request.topic
        remark = validate_topic(name)
        if remark is not None:
            return Failure(ErrorCode.INVALID_ARGUMENT, remark)
        if is_system_topic(name, self._config):
            return Failure(ErrorCode.FORBIDDEN, f"Sending reply to topic[{name}] is forbidden.")
        config = self._state.topics.get(name)
        if config is None:
            return Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic[{name}] not exist, apply first please!")
        policy = self._policy_of(config)
        if request.queue_id >= policy.queues:
            return Failure(
                ErrorCode.INVALID_ARGUMENT,
                f"request queueId[{request.queue_id}] is illegal, {topic_config_text(config)}",
            )
        return policy.validate_size(request.body, request.properties)

    async def _push(self, request: SendRequest, push: ReplyPush, user: str, pair: str) -> str | None:
        """Deliver the reply to its requester. Return an error message if that fails, else None."""
        pairs = properties_dict(request.properties)
        client_id = pairs.get(b"REPLY_TO_CLIENT", b"").decode()
        if not client_id:
            await trio.lowlevel.checkpoint()
            return "reply message properties[REPLY_TO_CLIENT] is null"
        outcome = await self.relay.push(client_id, push, pair)
        if outcome is TAKEN:
            return None
        if outcome is not ABSENT:
            return f"push reply message to {client_id} fail."
        correlation_id = pairs.get(b"CORRELATION_ID", b"").decode()
        self.relay.keep(client_id, correlation_id, push, int_or_zero(pairs.get(b"TTL")) / 1000, user)
        return f"push reply message fail, channel of <{client_id}> not found."

    def _store(self, caller: Caller, request: SendRequest, stored: trio.Event) -> tuple[int, int, int | None]:
        """Append the reply to its topic, if reply storage is enabled. Return (queue id, queue offset, log position).

        The event `stored` is set once the append has committed, failed or been skipped.
        """
        state = self._state
        queue_id = request.queue_id
        if queue_id < 0:
            queue_id = state.topics.queue_to_write(request.topic, self._rng.randrange(1 << 31)) or 0
        if not self._settings.store_replies:
            stored.set()
            return queue_id, 0, None
        properties, _unique, _rest = self._completer.complete(request.properties)
        try:
            with state.log_reserve.share(caller.principal, len(request.body)):
                staged, physical, queue_offset = self._state.proposer.append(
                    request.topic.encode(),
                    queue_id,
                    request.flag,
                    request.sys_flag & ~SYS_TRANSACTION_MASK,
                    request.born_timestamp,
                    host_to_bytes(*caller.peer),
                    request.reconsume_times,
                    request.body,
                    properties + self._completer.suffix,
                )
        except (NotLeader, Overloaded, TooLarge) as error:
            state.log.info("a reply was not stored", topic=request.topic, reason=str(error))
            stored.set()
            return queue_id, 0, None
        staged.callbacks.append(lambda _failure: stored.set())
        return queue_id, queue_offset, physical
