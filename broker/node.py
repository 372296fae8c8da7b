"""Puts the fronts before the services of one broker node, opens its ports, and runs and stops it.

node = BrokerNode(env, config)
await nursery.start(node.run)  # the task ends after node.stop(drain_s)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import Any, Final, cast

import trio
from attrs import evolve

from broker.config import BrokerConfig
from broker.consume.clients import SCAN_INTERVAL_S
from broker.consume.long_poll import SWEEP_INTERVAL_S
from broker.context import BrokerContext, Task
from broker.errors import DISK_FULL, InvariantBroken, NodeStopped, StartupError
from broker.grpc_loader import LoadedFront
from broker.remoting.client_calls import connection_of
from broker.remoting.pull import PullProcessor
from broker.remoting.replies import ReplyCommand
from broker.remoting.router import Router
from broker.remoting.routes import routes_of
from broker.remoting.send import SendProcessor
from broker.remoting.transactions import push_check_back
from broker.state.machine import BrokerState
from broker.state.maintenance import Maintenance
from dledger.errors import LedgerError
from dledger.group import RaftGroup
from dledger.store.format import read_format
from quorate._native import hot
from quorate.access.admin_file import AdminFile
from quorate.access.config import AccessMode
from quorate.remoting.connection import Limits
from quorate.remoting.server import GrpcService, ServerResources, serve
from quorate.runtime.boundaries import Boundaries, leaves
from quorate.runtime.clock import next_tick
from quorate.runtime.env import Env, Listener, Net
from quorate.runtime.files import Locked
from quorate.runtime.group_settings import DEFAULT_MESSAGE_BYTES, SEGMENT_SPARE_BYTES
from quorate.runtime.logs import Logger, get_logger

TRANSFER_WAIT_S: Final = 1.0
"""How long a stopping node waits for another one to take over leadership."""
TRANSFER_POLL_S: Final = 0.01
RECOVERY_STATES: Final = frozenset({"repairing", "installing"})
RECOVERY_POLL_S: Final = 0.05


def _with_stored_segments(env: Env, config: BrokerConfig) -> BrokerConfig:
    """Return the settings with the data directory's segment size, and a limit on messages that fits it."""
    try:
        found = read_format(env.files, config.group.data_dir)
    except LedgerError, OSError:  # opening the log reports it
        return config
    if found is None or found.segment_bytes == config.group.segment_bytes:
        return config
    fitting = min(config.max_message_bytes, max(DEFAULT_MESSAGE_BYTES, found.segment_bytes - SEGMENT_SPARE_BYTES))
    return evolve(config, group=evolve(config.group, segment_bytes=found.segment_bytes), max_message_bytes=fitting)


class BrokerNode:
    """One member of a broker's Raft group. Call all methods from the trio thread.

    - `listener` and `peer_listener` let tests replace the configured listening addresses.
    - `store_host` is the IP address to store in messages if the advertised host is a DNS name.
    - `vip_listen` is an additional address to listen on, if its port is free. It serves RocketMQ's "VIP channel", which
      Java clients up to 4.4 use by default.

    The constructor raises TlsFileError, an OSError, if a certificate, key or CA file cannot be used.
    """

    def __init__(
        self,
        env: Env,
        config: BrokerConfig,
        *,
        listener: Listener | None = None,
        peer_listener: Listener | None = None,
        store_host: str | None = None,
        vip_listen: tuple[str, int] | None = None,
        log: Logger | None = None,
    ) -> None:
        # The log warns if its own segments have another size.
        group_config = evolve(config.group, has_reserve=config.access.mode is not AccessMode.OFF)
        self.config = config = _with_stored_segments(env, config)
        self.log = log or get_logger("broker", node=config.node_id, group=config.broker_name)
        tls, peer_env, self._metrics_net = None, env, env.net
        if config.tls is not None:
            from quorate.runtime.tls.net import NodeSecurity

            tls = NodeSecurity(env, config.tls, self.log)
            env, peer_env, self._metrics_net = evolve(env, net=tls.clients), evolve(env, net=tls.peers), tls.metrics
            listener = listener and tls.clients.wrap(listener)
            peer_listener = peer_listener and tls.peers.wrap(peer_listener)
        self.env = env

        def make_group(state: BrokerState, failures: Boundaries) -> RaftGroup:
            return RaftGroup(peer_env, group_config, state, self.log, listener=peer_listener, boundaries=failures)

        self.broker = BrokerContext(
            env, config, self.log, make_group, ReplyCommand.decode, push_check_back, store_host=store_host, tls=tls
        )
        self.state, self.group, self.registration = self.broker.state, self.broker.raft, self.broker.registration
        self.send = SendProcessor(self.state, self.broker.loop, self.broker.sends, self.broker.access)
        self.pull = PullProcessor(self.broker)
        self.router = Router(self.broker, routes_of(self.broker, self.send, self.pull), self.send)
        self.address: tuple[str, int] | None = None
        """The address that the node listens on, or None before it runs."""
        self.metrics_address: tuple[str, int] | None = None
        self._serve_metrics = None if config.metrics is None else self._metrics_service(*config.metrics)
        self._admin_file: AdminFile | None = None
        self._listener = listener
        self._vip_listen = vip_listen
        self._stop_wanted = trio.Event()
        self._step_back: Callable[[], Awaitable[None]] = partial(self._step_back_for, 0.0)
        self._stopped = trio.Event()

    # ----------------------------------------------------------------------------------------------------- lifetime

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the node until `stop` is called.

        `task_status` is notified once the client and Raft ports are open and the log has been recovered. If the log is
        damaged, the notification does not wait for the repair to finish.

        Raises StartupError if the node cannot start, and NodeStopped if it must not continue. Cancelling this task is
        like killing the process: the next start replays the log.
        """
        with ExitStack() as held:
            self._lock_directory(held)
            self._load_users()
            listener = await self._listen()
            started = False

            def running() -> None:
                nonlocal started
                started = True
                task_status.started()

            reason: OSError | None = None  # exceptions from both handlers would be combined into a group
            try:
                await self._run_services(listener, running)
            except* InvariantBroken as errors:
                reason = NodeStopped(f"invariant broken, the node stops: {leaves(errors)[0]}")
                reason.__cause__ = errors
            except* (LedgerError, OSError) as errors:
                if reason is None:
                    first = leaves(errors)[0]
                    reason = NodeStopped(str(first)) if started else StartupError(self._why_not_started(first))
                    reason.__cause__ = errors
            finally:
                self._stopped.set()
                with trio.CancelScope(shield=True):
                    await listener.aclose()
            if reason is not None:
                raise reason

    def _why_not_started(self, error: BaseException) -> str:
        if not isinstance(error, OSError) or error.errno not in DISK_FULL:
            return str(error)
        size = f"{self.config.group.segment_bytes >> 20} MiB"
        return (
            f"not enough free space in {self.config.data_dir}: a log needs room for two files of {size}; free some "
            "space, or start with a smaller segment_bytes"
        )

    def _lock_directory(self, held: ExitStack) -> None:
        """Lock the data directory against other processes. Closing the exit stack `held` releases the lock."""
        directory = self.config.data_dir
        try:
            self.env.files.make_dirs(directory)
            held.enter_context(self.env.files.lock(f"{directory}/lock"))
        except Locked as error:
            raise StartupError(str(error)) from error
        except OSError as error:
            raise StartupError(
                f"cannot write to {directory} ({error.strerror or error}); choose another directory"
            ) from error

    def _load_users(self) -> None:
        """Load users and permissions from local files, so that access control works from the first request."""
        access = self.broker.access_control
        if not access.is_on:
            return
        try:
            self._admin_file = AdminFile(self.env, self.config.access.admin_file, access, self.log)
        except ValueError as error:
            raise StartupError(str(error)) from None
        self.broker.access_mirror.load()

    async def _listen(self) -> Listener:
        if self._listener is not None:
            return self._listener
        return await self._listen_at(self.env.net, *self.config.listen)

    async def _listen_at(self, net: Net, host: str, port: int) -> Listener:
        try:
            return await net.listen(host, port)
        except OSError as error:
            raise StartupError(
                f"cannot listen on {host}:{port} ({error.strerror or error}); another process may use the port"
            ) from error

    async def _listen_for_vip_clients(self) -> list[Listener]:
        """Listen on the extra port that older Java clients use (RocketMQ's "VIP channel").

        If the port is taken, the node runs without it, because few clients need it.
        """
        if self._vip_listen is None:
            return []
        try:
            listener = await self.env.net.listen(*self._vip_listen)
        except OSError as error:
            self.log.warning("no VIP port: clients with the VIP channel on cannot send here", reason=str(error))
            return []
        self.broker.settings.vip_port = self._vip_listen[1]
        return [listener]

    async def _run_services(self, listener: Listener, running: Any) -> None:
        self.address = listener.address
        async with trio.open_nursery() as nursery:
            self.broker.jobs.attach(nursery)
            self._start_all(nursery, [self._serve_turns, self._take_steps, *self._security_tasks()])
            await self._start_group(nursery)
            await nursery.start(Maintenance(self.state).run)
            nursery.start_soon(self.broker.grpc.run, self._build_grpc_front)
            self._start_all(nursery, [*self.broker.service_tasks(), self._housekeeping])
            if self._serve_metrics is not None:
                await nursery.start(self._serve_metrics)
            server = await nursery.start(self._serve, listener)
            self._start_all(nursery, self.broker.cluster_tasks())
            running()
            await self._stop_wanted.wait()
            await self._leave(server)
            nursery.cancel_scope.cancel()

    async def _serve_turns(self) -> None:
        def end_slice() -> None:
            self.broker.loop.flush_responses()  # stores gathered gRPC sends, which must not happen during an iteration
            self.router.on_read_done()

        await self.broker.loop.turns.run(end_slice)

    async def _take_steps(self) -> None:
        def end_slice() -> None:
            # The log's own task appends and applies the proposals, so that a long step and their cost do not add up.
            self.broker.pop_batcher.flush_if_due()
            self.broker.loop.flush_responses()

        await self.broker.loop.steps.run(end_slice)

    def _start_all(self, nursery: trio.Nursery, tasks: Iterable[Task]) -> None:
        """Start background tasks that are restarted after an exception. The log and its checkpoints are not such."""
        for task in tasks:
            self.broker.failures.start_soon(nursery, task)

    def _security_tasks(self) -> Iterator[Task]:
        if self.broker.tls is not None:
            yield self.broker.tls.run
        if self._admin_file is not None:
            yield from (self._admin_file.run, self.broker.access_mirror.run)

    async def _start_group(self, nursery: trio.Nursery) -> None:
        """Start the Raft group, and wait until its log is ready or a log repair begins.

        A repair may take long, so the node opens its client port without waiting for the repair to finish.
        """
        served = trio.Event()

        async def start() -> None:
            await nursery.start(self._run_group, nursery.cancel_scope)
            served.set()

        nursery.start_soon(start)
        while not served.is_set() and self.group.state not in RECOVERY_STATES:
            with self.env.clock.move_on_after(RECOVERY_POLL_S):
                await served.wait()

    async def _run_group(
        self, node_scope: trio.CancelScope, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        await self.group.run(task_status=task_status)
        if not self._stop_wanted.is_set():
            # The group ended by itself, and the node is useless without its log.
            node_scope.cancel()

    async def _serve(
        self, listener: Listener, task_status: trio.TaskStatus[trio.CancelScope] = trio.TASK_STATUS_IGNORED
    ) -> None:
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(self._serve_connections, listener)
                task_status.started(scope)

    async def _serve_connections(
        self, listener: Listener, task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED
    ) -> None:
        further = await self._listen_for_vip_clients()
        limits = Limits(connections_per_address=self.config.connections_per_address or None)
        await serve(
            self.env,
            listener,
            self.router,
            log=self.log,
            limits=limits,
            backlog=self.broker.pops.memory.unsent,
            further=further,
            cut_frames=hot.cut_frames if hot is not None else None,
            take_unparsed=self.router.take_unparsed if hot is not None else None,
            fast_path=self.pull.read_sends_and_pulls,
            grpc=self._load_grpc if self.config.grpc else None,
            # Clients of a group address are still sending when the node leaves, and can retry on another member.
            closes_with_reset=self.config.group_address is not None,
            boundaries=self.broker.failures,
            task_status=task_status,
        )

    async def _load_grpc(self, resources: ServerResources) -> GrpcService:
        front = await self.broker.grpc.load()
        from quorate.grpc.server import CallHandler, GrpcServer

        return GrpcServer(cast(CallHandler, front), resources)

    async def _build_grpc_front(self, nursery: trio.Nursery) -> LoadedFront:
        """Import and build the gRPC front. The import runs in a thread, so that it stalls no other client."""
        await self.env.run_in_thread(import_module, "broker.grpc.front")
        from broker.grpc.front import Front

        return Front(self.broker, nursery)

    def _metrics_service(self, host: str, port: int) -> Callable[..., Awaitable[None]]:
        """Return the async function that serves metrics and health checks over HTTP.

        Call this method before the node starts, because it imports modules, which blocks the event loop.
        """
        from broker.monitoring.metrics import metrics_page_in_steps
        from quorate.runtime.http import serve_metrics

        async def serve(task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
            listener = await self._listen_at(self._metrics_net, host, port)
            self.metrics_address = listener.address
            page = partial(metrics_page_in_steps, self.broker)
            await serve_metrics(
                self.env,
                listener,
                page,
                self.log,
                health=self.broker.health,
                metrics_need_tls=self.broker.tls is not None and self.broker.tls.metrics_need_tls,
                boundaries=self.broker.failures,
                task_status=task_status,
            )

        return serve

    async def stop(self, drain_s: float | None = None, *, wait_s: float = 0.0, awaits_routes: bool = False) -> None:
        """Stop the node gracefully, which makes `run` return.

        The node transfers its leadership, and keeps forwarding client requests to the new leader for `drain_s` seconds
        (default: as configured). Until `wait_s` have passed, it stays longer if the quorum depends on it, or with
        `awaits_routes` if clients may still send to it. The node stops even if this call is cancelled.
        """
        drain_s = self.config.drain_s if drain_s is None else drain_s
        if wait_s > 0 and len(self.group.members.all) > 1:
            self._step_back = partial(
                self.broker.drain.run, drain_s, wait_s, self._has_clients, awaits_routes=awaits_routes
            )
        else:
            self._step_back = partial(self._step_back_for, drain_s)
        self.broker.health.is_stopping = True
        self._stop_wanted.set()
        await self._stopped.wait()

    def _has_clients(self) -> bool:
        return self.router.open_connections > 0

    async def _step_back_for(self, drain_s: float) -> None:
        """Transfer leadership, and keep forwarding client requests for exactly `drain_s` seconds."""
        clock = self.env.clock
        # Without another node there is nobody to forward to.
        drain_until = clock.monotonic() + (drain_s if len(self.group.members.all) > 1 else 0.0)
        if self.group.leader_id == self.group.node_id and len(self.config.group.peers) > 1:
            self.log.info("transferring leadership")
            self.group.transfer_leadership()
            if drain_s > 0:
                with clock.move_on_after(TRANSFER_WAIT_S):
                    while self.group.leader_id == self.group.node_id:
                        await clock.sleep(TRANSFER_POLL_S)
        await clock.sleep_until(drain_until)

    async def _leave(self, server: trio.CancelScope) -> None:
        """Shut down gracefully: drain, unregister from the name servers, and write a checkpoint."""
        self.broker.pop_batcher.stop_waiting()
        await self._step_back()
        self.broker.health.is_leaving = True
        await self.registration.unregister()
        if self.broker.grpc.front is not None:
            await self.broker.grpc.front.stop()
        server.cancel()
        await self.state.checkpoint()
        await self.group.stop_gracefully()
        await self.state.close()

    async def _housekeeping(self) -> None:
        """Time out waiting requests every second, and evict clients whose heartbeats have stopped every 10 s."""
        clock = self.env.clock
        broker = self.broker
        next_scan = clock.monotonic() + SCAN_INTERVAL_S
        while True:
            await clock.sleep_until(next_tick(clock, SWEEP_INTERVAL_S))
            now = clock.monotonic()
            broker.sweep(now)
            if now >= next_scan:
                next_scan = now + SCAN_INTERVAL_S
                broker.evict()
                for conn in broker.clients.expire(now):
                    connection_of(conn).close("no heartbeat for too long")
            broker.loop.flush_responses()
