"""Runs a name server: accepts connections, expires silent brokers, and applies administrators' changes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib import import_module

import trio
from attrs import evolve

from namesrv.access import NamesrvAccess
from namesrv.config import NamesrvConfig, Settings
from namesrv.health import NamesrvHealth
from namesrv.mirror import Mirror
from namesrv.processors import Processors
from namesrv.registry import Change, CommandRejected, LocalRegistry, OutcomeUnknown, Registry, RegistryUnavailable
from namesrv.route_manager import RouteManager
from quorate.access.admin_file import AdminFile
from quorate.access.config import AccessMode
from quorate.remoting.bodies import decode_properties_text, encode_properties_text
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.frames import Frame, decode_frame
from quorate.remoting.server import GrpcService, ServerResources, serve
from quorate.remoting.time_slices import SOFT_LIMIT_S
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Env

CHANGES_WAITING_MAX = 1_000
"""Maximum number of queued control-plane changes. Further ones are rejected with SYSTEM_BUSY."""


class NameServer:
    """A name server, which serves routes and operator settings on one address. Cancel `run` to stop it."""

    def __init__(self, env: Env, config: NamesrvConfig) -> None:
        self._env = env
        self._config = config
        self._log = config.log.bind(node=config.name)
        self.failures = Boundaries(env.clock, self._log)
        self.tls = None
        """The node's TLS state, or None if TLS is not configured."""
        if config.tls is not None:
            from quorate.runtime.tls.net import NodeSecurity

            self.tls = NodeSecurity(env, config.tls, self._log)
            self._env = evolve(env, net=self.tls.clients)
        self._send_change, self._changes = trio.open_memory_channel[tuple[Connection, Command, Change]](
            CHANGES_WAITING_MAX
        )
        self.routes = RouteManager()
        self.access = NamesrvAccess(env, config, self._log, self.tls)
        self.registry: Registry | None = None
        self.health: NamesrvHealth | None = None
        self.address: tuple[str, int] | None = None
        """The listening address, set once `run` has started."""
        self.metrics_address: tuple[str, int] | None = None

    async def run(self, *, task_status: trio.TaskStatus[tuple[str, int]] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. Passes the listening address to `task_status.started`.

        Raises OSError (port in use, directory not writable), `quorate.runtime.files.Locked` or MirrorDamaged. Raises
        ValueError if the configured `admin_file` or the saved `ControlState` is invalid.
        """
        control, admin_path = self.access.control, self._config.access.admin_file
        admin_file = AdminFile(self._env, admin_path, control, self._log) if control.is_on else None
        files = self._env.files
        files.make_dirs(self._config.data_dir)
        with files.lock(f"{self._config.data_dir}/lock"):
            listener = await self._env.net.listen(*self._config.listen)
            try:
                registry = self.registry = self._make_registry()
                health = self.health = NamesrvHealth(self._env.clock, self._config, registry, self.routes)
                processors = Processors(
                    self.routes,
                    registry,
                    self.access,
                    settings=self._load_settings(listener.address[1]),
                    save_settings=self._save_settings,
                    now=self._env.clock.monotonic,
                    log=self._log,
                    health=health,
                )
                registry.listen(lambda state: self.routes.set_wiped(frozenset(state.wiped)))
                self.access.follow(registry)
                async with trio.open_nursery() as nursery:
                    await nursery.start(registry.run)
                    keep_running = partial(self.failures.start_soon, nursery)
                    if self.tls is not None:
                        keep_running(self.tls.run)
                    if self._config.secrets.accepted:
                        keep_running(self.access.run)
                    if admin_file is not None:
                        keep_running(admin_file.run)
                    keep_running(self._drop_silent_brokers, processors)
                    keep_running(self._change_control_plane, registry)
                    handler = _Frames(self._env, self._config, self.failures, processors, self.routes, self._submit)
                    grpc = partial(self._start_access_point, nursery) if self._config.grpc else None
                    await nursery.start(
                        partial(serve, self._env, listener, handler, log=self._log, grpc=grpc, boundaries=self.failures)
                    )
                    if self._config.metrics is not None:
                        await nursery.start(self._serve_http, self._config.metrics, health, registry, processors)
                    self.address = listener.address
                    self._log.info("name server started", listen=listener.address)
                    task_status.started(listener.address)
            finally:
                with trio.CancelScope(shield=True):
                    await listener.aclose()

    async def _serve_http(
        self,
        address: tuple[str, int],
        health: NamesrvHealth,
        registry: Registry,
        processors: Processors,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve the HTTP port until cancelled. Raises OSError if the port is taken."""
        from namesrv.metrics import metrics_page
        from quorate.runtime.http import serve_metrics

        tls = self.tls
        listener = await (self._env.net if tls is None else tls.metrics).listen(*address)
        self.metrics_address = listener.address
        await serve_metrics(
            self._env,
            listener,
            partial(metrics_page, self._config, self.routes, registry, processors, self.access, tls, self.failures),
            self._log,
            health=health,
            metrics_need_tls=tls is not None and tls.metrics_need_tls,
            boundaries=self.failures,
            task_status=task_status,
        )

    async def _start_access_point(self, nursery: trio.Nursery, resources: ServerResources) -> GrpcService:
        """Load and start the handler of gRPC calls. The import runs in a thread, so that it stalls no other client."""
        await self._env.run_in_thread(import_module, "namesrv.access_point")
        from namesrv.access_point import AccessPoint
        from quorate.grpc.server import GrpcServer

        access_point = AccessPoint(
            self._env, self._config, self.routes, self.access, self._log, self.failures, resources.slices
        )
        await nursery.start(access_point.run)
        return GrpcServer(access_point, resources)

    def _make_registry(self) -> Registry:
        mirror = Mirror(self._env.files, f"{self._config.data_dir}/control.cbor")
        if len(self._config.peers) < 2:
            return LocalRegistry(self._env, mirror)
        # Imported only when replication is needed, because the module patches PySyncObj.
        from namesrv.registry_pysyncobj import ReplicatedRegistry

        return ReplicatedRegistry(self._env, self._config, mirror)

    # -------------------------------------------------------------------------------------------------------- settings

    @property
    def _settings_path(self) -> str:
        return f"{self._config.data_dir}/namesrv.properties"

    def _load_settings(self, port: int) -> Settings:
        settings = Settings(
            config_store_path=self._settings_path,
            kv_config_path=f"{self._config.data_dir}/control.cbor",
            listen_port=port,
        )
        if not self._env.files.exists(self._settings_path):
            return settings
        try:
            return settings.updated(decode_properties_text(self._env.files.read_bytes(self._settings_path)))
        except ValueError as error:
            raise ValueError(f"{self._settings_path}: {error}") from error

    def _save_settings(self, settings: Settings) -> None:
        self._env.files.write_atomic(self._settings_path, encode_properties_text(settings.properties()))

    # ----------------------------------------------------------------------------------------------------------- tasks

    async def _drop_silent_brokers(self, processors: Processors) -> None:
        while True:
            await self._env.clock.sleep(processors.settings.scan_interval_ms / 1000)
            for broker in self.routes.expire(self._env.clock.monotonic()):
                self._log.warning(
                    "broker expired", broker=broker.broker_name, address=broker.address, silent_s=broker.expiry_s
                )
                if isinstance(broker.connection, Connection):
                    broker.connection.close(f"broker silent for {broker.expiry_s:g} s")

    def _submit(self, connection: Connection, request: Command, change: Change) -> bytes | None:
        """Queue `change` for replication and return None. If the queue is full, return a SYSTEM_BUSY response."""
        try:
            self._send_change.send_nowait((connection, request, change))
        except trio.WouldBlock:
            remark = f"{CHANGES_WAITING_MAX} changes of the control plane are waiting; try again later"
            return encode_response(request, ResponseCode.SYSTEM_BUSY, remark=remark)
        return None

    async def _change_control_plane(self, registry: Registry) -> None:
        async for connection, request, change in self._changes:
            with self.failures.request(request.code, connection.peer_text, partial(_reject, connection, request)):
                response = await _propose(registry, request, change)
                if not request.is_oneway:
                    connection.write(response)
            connection.flush()


async def _propose(registry: Registry, request: Command, change: Change) -> bytes:
    """Replicate a change of the control plane, and return the response to its request."""
    try:
        await registry.propose(change.command)
        return change.respond()
    except OutcomeUnknown as error:
        remark = f"outcome unknown, read the current value before retrying: {error}"
        return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
    except RegistryUnavailable as error:
        return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=f"nothing was changed: {error}")
    except CommandRejected as error:
        return encode_response(request, change.rejection_code, remark=str(error))


def _reject(connection: Connection, request: Command, remark: str) -> None:
    if not request.is_oneway:
        connection.write(encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark))


class _Frames:
    """The name server's implementation of `quorate.remoting.requests.FrameHandler`."""

    def __init__(
        self,
        env: Env,
        config: NamesrvConfig,
        failures: Boundaries,
        processors: Processors,
        routes: RouteManager,
        submit: Callable[[Connection, Command, Change], bytes | None],
    ) -> None:
        self._monotonic = env.clock.monotonic
        self._access_mode = config.access.mode
        self._log = config.log.bind(node=config.name)
        self._failures = failures
        self._processors = processors
        self._routes = routes
        self._submit = submit

    def on_open(self, connection: Connection) -> None:
        """If access control is enforced, mark a new connection as unauthenticated, so that it may buffer less input."""
        connection.is_authenticated = self._access_mode is not AccessMode.ENFORCE

    def on_frames(self, connection: Connection, frames: list[Frame]) -> list[Frame] | None:
        until = self._monotonic() + SOFT_LIMIT_S
        for at, frame in enumerate(frames):
            if at and (self._monotonic() > until or connection.is_behind):
                return frames[at:]
            request = decode_frame(frame)
            if request.is_response:
                continue
            with self._failures.request(request.code, connection.peer_text, partial(_reject, connection, request)):
                response: bytes | Change | None = self._processors.handle(request, connection)
                if isinstance(response, Change):
                    response = self._submit(connection, request, response)
                if response is not None and not request.is_oneway:
                    connection.write(response)
        return None

    def on_read_done(self) -> None:
        """Do nothing: a name server does not batch requests."""

    def on_close(self, connection: Connection) -> None:
        """Immediately remove the brokers that registered over the closed connection, as RocketMQ does."""
        for broker in self._routes.connection_lost(connection):
            self._log.info(
                "broker lost", broker=broker.broker_name, address=broker.address, reason=connection.closed_reason
            )
