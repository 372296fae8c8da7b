"""The connections, routes and retry logic shared by one client's producer, consumers and admin API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from ipaddress import ip_address
from typing import Any

import trio
from attrs import evolve

from quorate._session.attachments import Attachments
from quorate._session.hedging import NEXT_AFTER_S, Attempts
from quorate._session.routes import RouteCache
from quorate._session.shutdown import Shutdown
from quorate.access.credentials import Credentials
from quorate.errors import InvalidArgument, NoRoute, RequestRefused, Unavailable, is_access_denied, refusal
from quorate.hooks import HookChain, Hooks
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.errors import BodyError, ConnectFailed, ConnectionLost, RequestTimeout
from quorate.remoting.message import UniqKeyGenerator
from quorate.remoting.pool import RemotingClient
from quorate.runtime.env import Clock, Env
from quorate.runtime.logs import Logger

RETRY_PAUSE_S = (0.05, 0.1)
"""Bounds of the random backoff between attempts while a Raft group has no leader."""
SETTLE_PAUSE_MAX_S = 10.0
TRY_ANOTHER_MEMBER = frozenset({ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.GO_AWAY})
OUTCOME_UNKNOWN = "outcome unknown"
"""Text in the remark of a SYSTEM_ERROR response. It means that the leader changed, and that the request may still take
effect."""

Handler = Callable[[Command], bytes | None]
"""Handles a request from a broker and returns the encoded response, if there is one. May raise BodyError."""
WARN_AFTER_S = 5.0
"""How long an outage must last to be logged. Longer than an election or a node restart."""
CHECK_EVERY_S = 1.0


def is_outcome_unknown(response: Command) -> bool:
    return response.code == ResponseCode.SYSTEM_ERROR and OUTCOME_UNKNOWN in (response.remark or "")


def _open_pool(env: Env, credentials: Credentials, **options: Any) -> RemotingClient:
    """Create a connection pool that uses the keys and TLS settings in `credentials`. Raises InvalidArgument."""
    if credentials.access_key is not None and credentials.secret_key is not None:
        from quorate.remoting.signature import sign

        options["sign"] = partial(sign, access_key=credentials.access_key, secret=credentials.secret_key)
    if credentials.tls is None:
        return RemotingClient(
            env, silence_hint="if the port requires TLS, give the cluster's CA certificate", **options
        )
    from quorate.runtime.tls.net import client_net

    try:
        env = evolve(env, net=client_net(env.net, credentials.tls))
    except OSError as error:
        raise InvalidArgument(str(error)) from None
    return RemotingClient(env, **options)


class ClientInstance:
    """Owns a client's connections, routes, in-flight requests, id, clock and log (RocketMQ's MQClientInstance).

    This class does not depend on producers or consumers. They register callbacks instead: `handlers` for requests from
    brokers, `on_lost` for closed connections and `routes.on_change` for route changes.
    """

    def __init__(
        self,
        env: Env,
        namesrv: Sequence[str],
        *,
        client_id: str | None,
        producer_group: str,
        log: Any,
        hooks: Sequence[Hooks] = (),
        compress: bool = True,
        credentials: Credentials | None = None,
        shutdown_timeout: float | None = None,
    ) -> None:
        self.env = env
        self.clock = env.clock
        self.log = log
        self.rng = env.rng("quorate.client")
        self._salt = env.ids.salt(8)
        self.client_id = client_id or f"{env.ids.host}@{env.ids.pid}#{self._salt.hex()}"
        self._lock_epoch = 0
        self.producer_group = producer_group
        self.compress = compress
        self.shutdown = Shutdown(env.clock, shutdown_timeout)
        self.hooks = HookChain(hooks, self.client_id, log) if hooks else None
        """The user's instrumentation hooks, which run for every message sent or received. None if there are none."""
        self.handlers: dict[int, Handler] = {}
        self.on_lost: list[Callable[[str], None]] = []
        """Callbacks that receive the address of each connection that closes."""
        self.remoting = _open_pool(
            env, credentials or Credentials(), log=log, on_request=self._dispatch, on_lost=self._lost
        )
        self.routes = RouteCache(self.remoting, namesrv, env.clock, log)
        self.attempts = Attempts(self.remoting, self.routes, env.clock)
        self.attempts.on_silent.append(self.heartbeat_soon)
        self._outages = OutageMonitor(self.remoting, self.routes, namesrv, env.clock, log)
        self.attachments = Attachments(self.remoting, self.routes, env.clock, log, self.start_soon)
        self.heartbeat_wanted = trio.Event()
        self._unique_keys: UniqKeyGenerator | None = None
        self._nursery: trio.Nursery | None = None
        self._settling: set[str] = set()

    @property
    def is_running(self) -> bool:
        return self._nursery is not None

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain the connections and routes until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self.remoting.run)
                await nursery.start(self.attachments.run)
                nursery.start_soon(self.routes.poll)
                nursery.start_soon(self.attempts.watch)
                nursery.start_soon(self._outages.watch)
                task_status.started()
        finally:
            self._nursery = None

    def start_soon(self, function: Callable[..., Awaitable[object]], *args: object) -> None:
        """Start a background task that runs until the client closes. Raises RuntimeError if it is closed already."""
        if self._nursery is None:
            raise RuntimeError("the client is closed")
        self._nursery.start_soon(function, *args)

    def heartbeat_soon(self) -> None:
        """Send a heartbeat to all brokers now instead of at the next interval."""
        self.heartbeat_wanted.set()

    def next_unique_key(self) -> str:
        """Return a new message id (UNIQ_KEY)."""
        return self.next_unique_keys(1)[0]

    def next_unique_keys(self, count: int) -> list[str]:
        """Return `count` new message ids (UNIQ_KEY)."""
        keys = self._unique_keys
        if keys is None:
            address = self._salt[:4]
            for connected in self.remoting.connected_addresses():
                connection = self.remoting.connection(connected)
                if connection is not None:
                    address = ip_address(connection.local[0].partition("%")[0]).packed
                    break
            keys = self._unique_keys = UniqKeyGenerator(address, self.env.ids.pid, self._salt[4:])
        return keys.next_many(self.clock.wall_ms(), count)

    # --------------------------------------------------------------------------------------------------------- requests

    def retry_pause(self) -> float:
        """Return a random backoff in seconds before the next attempt."""
        low, high = RETRY_PAUSE_S
        return low + (high - low) * self.rng.random()

    async def call_group(
        self,
        broker_name: str,
        topic: str,
        code: int,
        ext: Mapping[str, object] | None = None,
        body: bytes = b"",
        *,
        accept: tuple[int, ...] = (ResponseCode.SUCCESS,),
        timeout: float = 3.0,
        unless: Callable[[], bool] | None = None,
    ) -> Command:
        """Send a request to a Raft group, retrying with refreshed routes until `timeout` seconds have passed.

        Use this only for idempotent requests. The leader is tried first, then the other members, which forward the
        request to the leader. Retries stop early if the callback `unless` returns True.

        Raises RequestRefused for a response code that is not in `accept`, and Unavailable on timeout. Cancel-safe, but
        a cancelled request may still take effect.
        """
        clock = self.clock
        deadline = clock.monotonic() + timeout
        problems: list[str] = []
        maybe_done = False
        tried: list[str] = []
        while True:
            remaining = deadline - clock.monotonic()
            if remaining <= 0 or (problems and unless is not None and unless()):
                last = f": {problems[-1]}" if problems else ""
                text = f"group {broker_name} did not respond within {timeout:g} s{last}"
                raise Unavailable(text, maybe_done=maybe_done)
            members = self.attempts.reachable_first(self.routes.members_of(broker_name))
            address = next((member for member in members if member not in tried), None)
            if address is None:
                tried.clear()
                with clock.move_on_at(deadline):
                    await clock.sleep(self.retry_pause())
            else:
                tried.append(address)
                request = self.remoting.request(code, ext, body)
                try:
                    limit = min(remaining, max(NEXT_AFTER_S, timeout / 3))
                    response = await self.attempts.invoke(topic, broker_name, address, request, limit)
                except ConnectFailed as error:
                    problems.append(str(error))
                    if not maybe_done:
                        self.routes.check_certificates(members)
                except (ConnectionLost, RequestTimeout) as error:
                    problems.append(str(error))
                    maybe_done = True
                else:
                    is_open = is_outcome_unknown(response)
                    if response.code in accept and not is_open and not is_access_denied(response.code, response.remark):
                        return response
                    if response.code not in TRY_ANOTHER_MEMBER and not is_open:
                        raise refusal(response.code, response.remark, address)
                    maybe_done |= is_open
                    problems.append(f"{address}: {response.remark or response.code}")
            with clock.move_on_at(deadline):
                try:
                    await self.routes.refresh(topic)
                except (NoRoute, RequestRefused) as error:
                    problems.append(str(error))

    def lock_fence(self, *, is_release: bool) -> dict[str, object]:
        """Return the header fields that keep a late release of queue locks from undoing a later request for them."""
        fields = {"lockSession": self._salt.hex(), "lockEpoch": self._lock_epoch}
        self._lock_epoch += is_release
        return fields

    def settle_route(self, topic: str) -> None:
        """Refresh the topic's route in the background until every Raft group has a leader again."""
        if self._nursery is not None and topic not in self._settling:
            self._settling.add(topic)
            self._nursery.start_soon(self._settle, topic)

    async def _settle(self, topic: str) -> None:
        pause = 0.0
        try:
            while pause < SETTLE_PAUSE_MAX_S:
                try:
                    route = await self.routes.refresh(topic)
                    if all(route.leader(name) is not None for name in route.members):
                        return
                except (NoRoute, RequestRefused) as error:
                    self.log.debug("route refresh failed", topic=topic, reason=str(error))
                pause = pause * 1.5 + self.retry_pause()
                await self.clock.sleep(pause)
        finally:
            self._settling.discard(topic)

    # ---------------------------------------------------------------------------------------------- events from brokers

    def _lost(self, address: str, _connection: Connection) -> None:
        for callback in self.on_lost:
            callback(address)

    def _dispatch(self, connection: Connection, request: Command) -> bytes | None:
        handler = self.handlers.get(request.code)
        if handler is None:
            remark = f" request type {request.code} not supported"
            return encode_response(request, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark=remark)
        if "bname" not in request.ext:  # brokers before RocketMQ 5.0 omit their name
            request.ext["bname"] = self._broker_behind(connection)
        try:
            return handler(request)
        except BodyError as error:
            self.log.warning("request from a broker cannot be read", broker=connection.peer_text, reason=str(error))
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=str(error))

    def _broker_behind(self, connection: Connection) -> str:
        """Return the name of the Raft group that `connection` leads to, or "" if no route lists it any more."""
        for address in self.remoting.connected_addresses():
            if self.remoting.connection(address) is connection:
                return self.routes.broker_at(address)
        return ""


class OutageMonitor:
    """Logs once when a Raft group or the name servers become unreachable, and once when they recover.

    Consumers get no exception during an outage, so without this log an outage would look like an empty topic.
    """

    def __init__(
        self, remoting: RemotingClient, routes: RouteCache, namesrv: Sequence[str], clock: Clock, log: Logger
    ) -> None:
        self._remoting = remoting
        self._routes = routes
        self._namesrv = namesrv
        self._clock = clock
        self._log = log
        self._groups: dict[str, Sequence[str]] = {}
        """The member addresses of each Raft group. A group stays here even after the name servers stop listing it."""
        self._reached_at: dict[str, float] = {}
        """For each Raft group, and for the name servers, when it was last reachable or else first discovered."""
        self._reported: set[str] = set()
        """The Raft groups, or the name servers, whose current outage has already been logged."""
        routes.on_change.append(self._note_members)

    def _note_members(self, topic: str) -> None:
        route = self._routes.known(topic)
        for name, members in route.members.items() if route is not None else ():
            if members:
                self._groups[name] = list(members.values())
                self._reached_at.setdefault(f"Raft group {name}", self._clock.monotonic())

    async def watch(self) -> None:
        """Check every second whether the Raft groups and name servers are reachable. Runs until cancelled."""
        while True:
            await self._clock.sleep(CHECK_EVERY_S)
            for name, addresses in self._groups.items():
                self._check(f"Raft group {name}", addresses, is_tried=bool(self._routes.members_of(name)))
            self._check("name servers", self._namesrv, is_tried=True)

    def _check(self, target: str, addresses: Sequence[str], *, is_tried: bool) -> None:
        """Log a message if `target` has been unreachable for `WARN_AFTER_S` seconds, and another when it recovers.

        `target` names either a Raft group or the name servers, and `addresses` are its nodes. `is_tried` says whether
        the client is still trying to connect to them.
        """
        now = self._clock.monotonic()
        reached_at = self._reached_at.get(target)
        if any(map(self._remoting.connection, addresses)):
            self._reached_at[target] = now
            if target in self._reported and reached_at is not None:
                self._reported.discard(target)
                self._log.info(f"{target}: reachable again", after_s=round(now - reached_at, 1))
            return
        if reached_at is None or now < reached_at + WARN_AFTER_S or target in self._reported:
            return  # until a name server first responds, route lookups report the error themselves
        for failure in map(self._remoting.failure, addresses):
            if failure is not None and (failure.at if is_tried else now) - failure.since >= WARN_AFTER_S:
                self._reported.add(target)
                self._log.warning(f"{target}: unreachable, still trying", reason=failure.reason)
                return
