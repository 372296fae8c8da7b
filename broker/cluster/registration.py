"""Registers the broker with the name servers.

A follower's brokerId is its node number plus 1, so n0 registers as 1. The leader registers as brokerId 0, once it has
applied the first entry of its term. A node registers every 30 s, and also immediately when its role or a topic changes
or a connection is lost. A registration includes the Raft term (as DataVersion.stateVersion and `raftTerm`) and the Raft
group's UUID (as `raftGroup`), and the group address if there is one.

A full registration lists every topic, and takes about 0.1 s with thousands of topics. It is avoided where possible:

- Quorate's name servers get only the changed topics (`quorate.remoting.topic_versions`). If they need
  all topics of a large table, they get them in parts.
- Apache's name servers get a full registration after a change, and otherwise a QUERY_DATA_VERSION as a heartbeat.

If the nodes share a cluster secret, the broker uses it to authenticate on each connection (`quorate.access.nodes`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final

import trio
from attrs import define, evolve, field, frozen

from broker.state.topics import TopicChanges
from quorate._limits import FRAME_BYTES, REGISTRATION_TOPICS, UNAUTHENTICATED_HEADER_BYTES
from quorate.access.config import AccessMode
from quorate.remoting.bodies import (
    GROUP_ADDRESS,
    WITH_DOWN_MEMBERS,
    WITH_LEADERS,
    ClusterInfo,
    DataVersion,
    RegisterBrokerBody,
    TopicConfigSerializeWrapper,
    TopicRouteData,
    decode_body,
    decode_topic_route,
    encode_body,
    encode_register_broker,
    register_body_crc,
)
from quorate.remoting.codes import MASTER_ID, VERSION, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import ConnectFailed, RemotingError, ResponseError
from quorate.remoting.pool import Client
from quorate.remoting.topic_versions import (
    DROP_MISSING,
    TAKES_PARTS,
    TOPICS_AFTER,
    TOPICS_GONE,
    TOPICS_SINCE,
    TOPICS_UNTIL,
    TOPICS_VERSION,
    version_text,
)

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from quorate.access.control import AccessControl
    from quorate.access.nodes import NodeProofs
    from quorate.remoting.connection import Connection

REGISTER_TIMEOUT_S: Final = 3.0
UNREGISTER_TIMEOUT_S: Final = 1.0
RETRY_FIRST_S: Final = 0.1
RETRY_LAST_S: Final = 2.0
MEMBERSHIP_POLL_S: Final = 1.0
"""How often a node that is not a member of its Raft group checks whether it has been added."""
DEBOUNCE_S: Final = 0.002
"""Changes within this interval are combined into one registration."""
ROUTE_WAIT_S: Final = 1.0
"""Maximum time that the response to a topic creation waits for the name servers to learn the route."""
ROUTE_WAITS_MAX: Final = 10_000
GONE_CHARS_MAX: Final = UNAUTHENTICATED_HEADER_BYTES // 2
"""If the names of the deleted topics are longer than this, they do not fit a header, and all topics are sent."""
VERSION_QUERIES_MAX: Final = 9
"""How many heartbeats (QUERY_DATA_VERSION) in a row may replace a full registration with an Apache name server.

The occasional full registration restores any routes that an operator has removed from that name server.
"""


class _RoleChanged(Exception):
    """The node's role has changed between two requests of one registration, which must then begin again."""


@define(eq=False)
class _Waiting:
    """A callback passed to `when_registered`, and the name servers that must still respond before it runs."""

    addresses: dict[str, None]
    callback: Callable[[], None]
    deadline: float
    needs_all: bool
    """Whether its change may be missing from the changes that the parts of a large table carry."""


@frozen
class _NamesrvView:
    """What one name server knows about this broker. Valid while `connection` stays open."""

    connection: Connection | None
    topics: str | None = None
    """Version of the topic table that the name server holds, or None if it reports no version."""
    broker_id: int = -1
    data_version: DataVersion | None = None
    response: dict[str, str] = field(factory=dict)
    """The name server's response header for the last full registration."""
    version_queries: int = VERSION_QUERIES_MAX
    """Number of heartbeats (QUERY_DATA_VERSION) sent since the last full registration."""


class Registration:
    """Keeps this node registered, with one task per name server. `wake` triggers an immediate registration."""

    def __init__(self, state: BrokerState, address: str, access: AccessControl, proofs: NodeProofs) -> None:
        self._state = state
        self._address = address
        self._access = access
        self._proofs = proofs
        self.master_address = ""
        """The leader's address, as the name servers reported it to this follower."""
        self._client = Client(
            state.env,
            log=state.log,
            on_lost=self._connection_lost,
            on_connect=self._prove if state.config.secrets.accepted else None,
            language="JAVA",
            backoff_max_s=RETRY_LAST_S,
        )
        self._wanted: dict[str, trio.Event] = {address: trio.Event() for address in state.config.namesrv}
        self._stopping = False
        self._waiting: list[_Waiting] = []
        self._has_waiting = trio.Event()
        self._changes = TopicChanges(state.topics)
        self._known: dict[str, _NamesrvView] = {}
        self._sent_at: dict[str, str] = {}
        """For each name server, the version of the topic table when its last accepted request was built."""
        self.registered_as: dict[str, int] = {}
        """For each name server, the broker id that it last accepted."""
        self.routed = trio.Event()
        """Set once all name servers have listed this node as the leader."""
        access.on_changed.append(self._access_changed)

    def _access_changed(self) -> None:
        if not self.registered_as:
            self.wake()

    async def _prove(self, address: str, connection: Connection) -> None:
        """Authenticate this node on a new connection, by proving that it knows the cluster's shared secret.

        If the other node rejects the proof, the connection is used anyway, because authentication may be optional
        there.
        """
        try:
            await self._proofs.prove(connection, "namesrv" if address in self._wanted else "broker")
        except ResponseError as error:
            self._state.log.warning("cannot prove the cluster secret", to=address, reason=error.remark)

    def wake(self) -> None:
        """Register with all name servers now. Call this when the node's Raft state or its topics have changed."""
        for event in self._wanted.values():
            event.set()

    def when_registered(self, callback: Callable[[], None], *, needs_all: bool = False) -> None:
        """Call `callback` once every reachable name server has processed a fresh registration, or after 1 s.

        This lets a client find the route of a topic that it has just created, as with RocketMQ. The callback runs
        immediately if there is no name server to wait for. Pass `needs_all` after a change that took several steps.
        """
        if not self.registered_as or len(self._waiting) >= ROUTE_WAITS_MAX:
            callback()
            return
        deadline = self._state.env.clock.monotonic() + ROUTE_WAIT_S
        self._waiting.append(_Waiting(dict.fromkeys(self.registered_as), callback, deadline, needs_all))
        self._has_waiting.set()
        self.wake()

    def _notify_waiting(self, address: str, waiting: list[_Waiting]) -> None:
        """Stop waiting for the name server at `address`, after an attempt to register with it.

        `waiting` holds callbacks from `when_registered`. Each one runs once it has no name server left to wait for.
        """
        for one in waiting:
            one.addresses.pop(address, None)
            if not one.addresses and one in self._waiting:
                self._waiting.remove(one)
                one.callback()
        if waiting:
            self._state.raft.schedule_iteration()  # the callbacks may have written responses to flush

    async def _end_long_waits(self) -> None:
        clock = self._state.env.clock
        while True:
            if not self._waiting:
                self._has_waiting = trio.Event()
                await self._has_waiting.wait()
            await clock.sleep_until(self._waiting[0].deadline if self._waiting else 0.0)
            now = clock.monotonic()
            late = [one for one in self._waiting if one.deadline <= now]
            self._waiting = [one for one in self._waiting if one.deadline > now]
            for one in late:
                one.callback()
            if late:
                self._state.raft.schedule_iteration()

    def _connection_lost(self, address: str, _connection: Connection) -> None:
        # A name server drops a broker whose connection closes, so register again immediately.
        event = self._wanted.get(address)
        if event is not None:
            event.set()

    async def run(self) -> None:
        """Keep the node registered until cancelled. Cancel-safe."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._client.run)
            nursery.start_soon(self._end_long_waits)
            for address in self._wanted:
                nursery.start_soon(self._keep_registered, address)

    async def _keep_registered(self, address: str) -> None:
        clock = self._state.env.clock
        retry_s = RETRY_FIRST_S
        while True:
            self._wanted[address] = wanted = trio.Event()
            waiting = [one for one in self._waiting if address in one.addresses]
            is_member = self._is_member()
            if is_member:
                registered = not self._stopping and self._can_check_clients() and await self._register(address)
            else:
                registered = await self._unregister_non_member(address)
            self._notify_waiting(address, waiting)
            if registered:
                retry_s = RETRY_FIRST_S
                wait_s = self._state.config.register_interval_s if is_member else MEMBERSHIP_POLL_S
            else:
                wait_s = retry_s
                retry_s = min(RETRY_LAST_S, retry_s * 2)
            with clock.move_on_after(wait_s):
                await wanted.wait()
                await clock.sleep(DEBOUNCE_S)

    def _can_check_clients(self) -> bool:
        """Return whether this broker is ready to check clients' credentials, or does not have to.

        A broker that enforces access control must not appear in routes until it has the table of users.
        """
        access = self._access
        return access.mode is not AccessMode.ENFORCE or access.table is not None

    def _is_member(self) -> bool:
        """Return whether this node is a member of its Raft group. Only members may appear in routes."""
        raft = self._state.raft
        return not raft.is_serving or raft.node_id in raft.members

    async def _unregister_non_member(self, address: str) -> bool:
        """Unregister from the name server at `address`, because this node is not a member of the Raft group.

        Return False if the request failed and must be retried.
        """
        broker_id = self.registered_as.get(address)
        if broker_id is None:
            return True
        if not await self._send_unregister(address, broker_id):
            return False
        self.registered_as.pop(address, None)
        self._state.log.info("unregistered: not a member of the raft group", namesrv=address)
        return True

    def _broker_id(self) -> int:
        state = self._state
        return MASTER_ID if state.raft.is_ready_leader else state.config.broker_id + 1

    async def _register(self, address: str) -> bool:
        state = self._state
        broker_id = self._broker_id()
        try:
            if await self._is_unchanged(address, broker_id):
                return True
            response = await self._send_registration(address, broker_id)
        except _RoleChanged:
            return False
        except RemotingError as error:
            if self.registered_as.pop(address, None) is not None:
                state.log.warning("name server lost", namesrv=address, reason=str(error))
            return False
        if response.code != ResponseCode.SUCCESS:
            state.log.warning("registration rejected", namesrv=address, code=response.code, remark=response.remark)
            return False
        if self.registered_as.get(address) != broker_id:
            state.log.info("registered", namesrv=address, broker_id=broker_id, term=state.raft.term)
        self.registered_as[address] = broker_id
        if all(self.registered_as.get(each) == MASTER_ID for each in self._wanted):
            self.routed.set()
        self.master_address = self._address if broker_id == MASTER_ID else response.ext.get("masterAddr", "")
        return True

    async def route(self, topic: str) -> TopicRouteData | None:
        """Return a topic's route from the first name server that responds, or None if it has no route.

        Raises RemotingError if no name server responds.
        """
        ext = {"topic": topic, WITH_DOWN_MEMBERS: "true", WITH_LEADERS: "true"}
        response = await self._ask_any(RequestCode.GET_ROUTEINFO_BY_TOPIC, ext)
        return decode_topic_route(response.body) if response.code == ResponseCode.SUCCESS else None

    async def cluster(self) -> ClusterInfo:
        """Return the Raft groups that the first responding name server knows. Raises RemotingError."""
        response = await self._ask_any(RequestCode.GET_BROKER_CLUSTER_INFO, {})
        if response.code != ResponseCode.SUCCESS:
            raise ResponseError(response.code, response.remark, "the name server")
        return decode_body(response.body, ClusterInfo)

    async def members_of(self, broker_name: str) -> list[str]:
        """Return the addresses of a Raft group's registered brokers, the leader's first. Raises RemotingError."""
        found = (await self.cluster()).broker_addr_table.get(broker_name)
        return [] if found is None else [address for _id, address in sorted(found.broker_addrs.items())]

    async def _ask_any(self, code: int, ext: dict[str, str]) -> Command:
        """Return the response of the first name server that responds. Raises RemotingError if none does."""
        command = Command(code=code, opaque=0, version=VERSION, ext=ext)
        last_error: RemotingError = ConnectFailed("no name server is configured")
        for address in self._wanted:
            try:
                return await self._client.invoke(address, command, REGISTER_TIMEOUT_S)
            except RemotingError as error:
                last_error = error
        raise last_error

    async def connect(self, address: str, timeout: float, user: str = "") -> Connection:
        """Return the connection for a user's calls to a broker of another group. Raises ConnectFailed. Cancel-safe."""
        return await self._client.connect(address, timeout=timeout, owner=user)

    async def invoke(self, address: str, command: Command, timeout: float) -> Command:
        """Send a request to a broker of another group and return its response. Raises RemotingError. Cancel-safe."""
        return await self._client.invoke(address, command, timeout)

    def _known_by(self, address: str) -> _NamesrvView:
        """Return this broker's record of what it has told the name server at `address`.

        The record is cleared after a reconnect, because the name server may have restarted.
        """
        known = self._known.get(address)
        connection = self._client.connection(address)
        return known if known is not None and known.connection is connection else _NamesrvView(connection)

    async def _is_unchanged(self, address: str, broker_id: int) -> bool:
        """Return whether the Apache name server at `address` confirms that this broker's registration is up to date.

        Returns False without sending a request if the broker must register again anyway. Raises RemotingError.
        """
        known = self._known_by(address)
        version = self._data_version()
        if known.version_queries >= VERSION_QUERIES_MAX or (known.broker_id, known.data_version) != (
            broker_id,
            version,
        ):
            return False
        response = await self._query_version(address, broker_id)
        self._known[address] = evolve(known, version_queries=known.version_queries + 1)
        return response.code == ResponseCode.SUCCESS and response.ext.get("changed", "").lower() == "false"

    async def _query_version(self, address: str, broker_id: int) -> Command:
        ext, body = self._identity(broker_id), encode_body(self._data_version())
        command = Command(code=RequestCode.QUERY_DATA_VERSION, opaque=0, version=VERSION, ext=ext, body=body)
        return await self._client.invoke(address, command, REGISTER_TIMEOUT_S)

    async def _send_registration(self, address: str, broker_id: int) -> Command:
        """Register with one name server. Raises RemotingError.

        If the name server has reported which version of the topic table it holds, only the changes are sent.
        """
        known = self._known_by(address)
        response = await self._send_changes(address, broker_id, known.topics)
        if response is not None and response.code != ResponseCode.SUCCESS:
            # The name server may hold an earlier leader's version. Try the changes since that, then all topics.
            response = await self._send_changes(address, broker_id, response.ext.get(TOPICS_VERSION))
        if response is None or response.code != ResponseCode.SUCCESS:
            response = await self._send_all(address, broker_id)
        connection = self._client.connection(address)
        if response.code != ResponseCode.SUCCESS or TOPICS_VERSION in response.ext:
            self._known[address] = _NamesrvView(connection, response.ext.get(TOPICS_VERSION))
        else:
            is_stable = known.connection is connection and known.response == response.ext
            version_queries = 0 if is_stable else VERSION_QUERIES_MAX
            version = self._data_version()
            self._known[address] = _NamesrvView(connection, None, broker_id, version, response.ext, version_queries)
        return response

    async def _send_changes(self, address: str, broker_id: int, held: str | None) -> Command | None:
        """Send the changes since version `held` of the topic table. Return None if they are unknown or too many."""
        if held is None:
            return None
        # A name server takes topics only from the leader.
        changed = self._changes.since(held) if broker_id == MASTER_ID else set()
        if changed is None or len(changed) > REGISTRATION_TOPICS:
            return None
        gone = ",".join(sorted(name for name in changed if self._state.topics.get(name) is None))
        if len(gone) > GONE_CHARS_MAX:
            return None
        return await self._send(address, broker_id, sorted(changed), {TOPICS_SINCE: held, TOPICS_GONE: gone})

    async def _send_all(self, address: str, broker_id: int) -> Command:
        """Send all topics, in parts if they are many and the name server takes parts."""
        topics = self._state.topics
        is_large = len(topics.committed) > REGISTRATION_TOPICS
        if not is_large or TAKES_PARTS not in (await self._query_version(address, broker_id)).ext:
            return await self._send(address, broker_id, topics.names.at(), {})
        if broker_id != MASTER_ID:
            return await self._send(address, broker_id, (), {})
        # The parts carry the version at which they began, so that the next registration repeats later changes.
        fields = {TOPICS_VERSION: version_text(topics.data_version), TOPICS_AFTER: ""}
        while True:
            remaining = topics.names.after(fields[TOPICS_AFTER])
            names = list(islice(remaining, REGISTRATION_TOPICS))
            until = {} if next(remaining, None) is None else {TOPICS_UNTIL: names[-1]}
            # Each part has the latest changes too, so that a new topic does not wait for the whole table.
            changed = self._changes.since(self._sent_at.get(address, ""))
            for one in self._waiting if changed is None else ():
                one.needs_all = True
            waiting = [one for one in self._waiting if not one.needs_all]
            response = await self._send(address, broker_id, [*names, *sorted(changed or ())], fields | until)
            if response.code != ResponseCode.SUCCESS or TOPICS_VERSION not in response.ext:
                return response  # rejected, or ignored because a newer leader has registered
            self._notify_waiting(address, waiting)
            if not until:
                return response
            fields[TOPICS_AFTER] = names[-1]

    async def _send(self, address: str, broker_id: int, names: Iterable[str], fields: dict[str, str]) -> Command:
        """Send one REGISTER_BROKER request. Raises _RoleChanged if `broker_id` is no longer this node's."""
        if self._stopping or broker_id != self._broker_id():
            raise _RoleChanged
        command = self._registration(broker_id, names, fields)
        if len(command.body) > FRAME_BYTES - UNAUTHENTICATED_HEADER_BYTES:
            remark = (
                f"the topics exceed the frame limit of {FRAME_BYTES} bytes, and this name server cannot take them in "
                "parts; use a Quorate name server of release 0.4.0 or later"
            )
            return Command(code=ResponseCode.SYSTEM_ERROR, opaque=0, remark=remark)
        version = version_text(self._state.topics.data_version)
        response = await self._client.invoke(address, command, REGISTER_TIMEOUT_S)
        if response.code == ResponseCode.SUCCESS:
            self._sent_at[address] = version
        return response

    def _term(self) -> int:
        """Return the current Raft term. While the node repairs or replaces its log, return the last known term."""
        return self._state.raft.term or self._state.term

    def _data_version(self) -> DataVersion:
        version = self._state.topics.data_version
        return DataVersion(counter=version.counter, timestamp=version.timestamp, state_version=self._term())

    def _identity(self, broker_id: int) -> dict[str, str]:
        config = self._state.config
        return {
            "brokerName": config.broker_name,
            "brokerAddr": self._address,
            "clusterName": config.cluster,
            "brokerId": str(broker_id),
        }

    def _registration(self, broker_id: int, names: Iterable[str], fields: dict[str, str]) -> Command:
        """Build a REGISTER_BROKER request with those of the topics `names` that exist, and further header `fields`."""
        state = self._state
        config = state.config
        topics = state.topics
        configs = topics.as_routed(dict(topics.configs(names)))
        wrapper = TopicConfigSerializeWrapper(topic_config_table=configs, data_version=self._data_version())
        body = encode_register_broker(RegisterBrokerBody(topic_config_serialize_wrapper=wrapper))
        peer_host, peer_port = config.group.peers[config.node_id]
        ext = {
            **self._identity(broker_id),
            "haServerAddr": f"{peer_host}:{peer_port}",
            "enableActingMaster": "false",
            "compressed": "false",
            "bodyCrc32": str(register_body_crc(body)),
            "raftTerm": str(self._term()),
            "raftGroup": state.raft.group_uuid,
            TOPICS_VERSION: version_text(topics.data_version),
            **fields,
        }
        if topics.closed_ms:
            ext[DROP_MISSING] = "true"
        if config.group_address is not None:
            ext[GROUP_ADDRESS] = config.group_address
        return Command(code=RequestCode.REGISTER_BROKER, opaque=0, version=VERSION, ext=ext, body=body)

    async def unregister(self) -> None:
        """Unregister from all name servers and stop registering, for a clean shutdown. Takes at most one second."""
        self._stopping = True
        state = self._state
        with state.env.clock.move_on_after(UNREGISTER_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for address, broker_id in list(self.registered_as.items()):
                    nursery.start_soon(self._send_unregister, address, broker_id)
        self.registered_as.clear()

    async def _send_unregister(self, address: str, broker_id: int) -> bool:
        ext = self._identity(broker_id)
        command = Command(code=RequestCode.UNREGISTER_BROKER, opaque=0, version=VERSION, ext=ext)
        try:
            await self._client.invoke(address, command, UNREGISTER_TIMEOUT_S)
        except RemotingError as error:
            self._state.log.info("cannot unregister", namesrv=address, reason=str(error))
            return False
        return True
