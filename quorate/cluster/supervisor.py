"""The supervisor behind `quorate up`. It runs one OS process per node, so killing a node is a real crash.

All nodes start concurrently. Each reports `ready` and every role change as JSON lines on a pipe, so the supervisor
knows the leader without polling. A node that exits is restarted after a second. A graceful shutdown stops the brokers
first and the name servers last. If the supervisor dies, its child processes die too.
"""

from __future__ import annotations

import json
import signal
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import trio
from attrs import define, field, frozen

from quorate.cluster.config import Address, ClusterConfig, Node
from quorate.cluster.hints import command
from quorate.cluster.layout import (
    ClusterError,
    ClusterIdentity,
    Layout,
    RunningNode,
    UpState,
    as_lost,
    filling_mark,
    is_node_blank,
    lock_data,
    lost_folders,
    prepare,
)
from quorate.cluster.node_control import RESPONSE_WITHIN_S, RESTART_MAX_S
from quorate.cluster.ports import refuse_taken_ports
from quorate.cluster.state_writer import StateWriter
from quorate.runtime.env import Env
from quorate.runtime.system.local_socket import serve_local, socket_path
from quorate.runtime.system.processes import Child, cpu_seconds, describe_exit, own_process_id, spawn

if TYPE_CHECKING:
    from quorate.cluster.raft_groups import GroupView

RESTART_AFTER_S = 1.0
RESTART_AFTER_FAILED_STARTS_S = 10.0
FAILED_STARTS_MAX = 5
"""After this many consecutive failed starts, the restart delay rises to RESTART_AFTER_FAILED_STARTS_S."""
READY_WITHIN_S = 30.0
"""Startup or a requested restart fails after this many seconds without progress. With progress, it may take longer."""
PROGRESS_LOOK_S = 0.5
WORK_CPU_S = 0.5
"""A starting or restarting node makes progress while it uses CPU time, measured in steps of this many seconds."""
STOP_WITHIN_S = 8.0
DOUBLED_WITHIN_S = 0.5
MENDING = frozenset({"repairing", "installing"})
"""The states that a node reports while it fetches log data from its peers.

A group that has no leader because of such a node does not make startup fail.
"""
EVENTS_KEPT = 200
LOG_TAIL_LINES = 8
LOG_TAIL_BYTES = 4096
STDERR_BYTES = 1 << 20
"""Size above which a node's stderr file is rotated when the node starts, so that a crash loop cannot fill the disk."""

State = Literal["starting", "up", "down"]


class StartFailed(ClusterError):
    """Raised when a node exits before it is ready. The message names the node and includes the end of its log."""


class NotReadyInTime(ClusterError):
    """Raised when startup times out because a running node is still not ready, or a Raft group still has no leader."""


@frozen(kw_only=True)
class Event:
    """A supervisor event that is shown to the operator."""

    at_ms: int
    kind: str
    """The event type: started, ready, blank, filled, refused, killed, exited, restarting, leader, no_leader, all_ready,
    disk, console, stopping or stopped."""
    node: str | None
    text: str


@define
class _Slot:
    """The supervisor's record of one node: its process and its last reported state."""

    node: Node
    state: State = "down"
    since_ms: int = 0
    child: Child | None = None
    was_ready: bool = False
    failed_starts: int = 0
    restarts: int = 0
    stderr_bytes: int = 0
    """The size of the node's stderr file when the current process started."""
    is_restart_requested: bool = False
    is_format_requested: bool = False
    start_blocker: str | None = None
    """The reason why the supervisor refuses to start this node, if any."""
    spawn_error: str | None = None
    """The error from the last attempt to spawn the node's process, if it failed."""
    wake: trio.Event = field(factory=trio.Event)
    """Set to end the wait before the node's automatic restart early, because a restart or shutdown was requested."""
    ready: trio.Event = field(factory=trio.Event)
    """Set when the current process is ready."""

    def work(self) -> tuple[int, int] | None:
        """Return the pid of the current process and its CPU time in steps of WORK_CPU_S, or None if there is none."""
        return None if self.child is None else (self.child.pid, int(cpu_seconds(self.child.pid) / WORK_CPU_S))


@define
class _Leadership:
    """Tracks the leader of one Raft group, as reported by its nodes."""

    node: str | None = None
    term: int = 0
    lost_at: float | None = None
    """The monotonic time at which the group lost its leader. None before the first election and while it has a
    leader."""
    known: trio.Event = field(factory=trio.Event)
    routed: trio.Event = field(factory=trio.Event)
    """Set once clients can find a leader of the group at every name server."""


class Supervisor:
    """Starts, monitors and restarts the node processes of one local cluster."""

    def __init__(
        self,
        env: Env,
        config: ClusterConfig,
        layout: Layout,
        *,
        restarts_dead_nodes: bool = True,
        ephemeral: bool = False,
        runs_balancers: bool = False,
        on_event: Callable[[Event], None],
        command: Sequence[str] = (sys.executable, "-P", "-m", "quorate"),
        environment: Mapping[str, str] | None = None,
        on_role: Callable[[str, Mapping[str, Any]], None] = lambda _node, _event: None,
        enter_machine: Callable[[str], AbstractContextManager[None]] | None = None,
    ) -> None:
        """Create a supervisor without starting any node.

        - `runs_balancers`: whether to serve the Raft groups' addresses with `quorate.cluster.balancer`.
        - `command`: the command line that runs `quorate`. Tests may substitute another program.
        - `environment`: additional environment variables for the nodes.
        - `on_role`: called with the node's name and event (`role`, `term`, `leader`, `ready`) on each Raft role change.
        - `enter_machine`: returns a context manager in which the named node is spawned, to put it in another network
          namespace.
        """
        self.config = config
        self.layout = layout
        self.ready = trio.Event()
        """Set once every node is up and each Raft group has a registered leader, or `notice` says why not."""
        self.notice = ""
        """A message for the operator if a Raft group could not be used when startup finished, and otherwise ""."""
        self.events: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._env = env
        self._restarts = restarts_dead_nodes
        self._ephemeral = ephemeral
        self._runs_balancers = runs_balancers
        self._on_event = on_event
        self._on_role = on_role
        self._command = tuple(command)
        self._environment = environment
        self._enter_machine = enter_machine
        self._slots = {node.name: _Slot(node) for node in config.nodes()}
        self._leaderships = {group.name: _Leadership() for group in config.present_groups}
        self._identity: ClusterIdentity | None = None
        self._unformatted: frozenset[str] = frozenset()
        self._files = StateWriter(env, layout, lambda text: self._emit("disk", None, text))
        self._control = ""
        self._started_ms = 0
        self._is_stopping = False
        self._stop_requested = trio.Event()
        self._stop_requested_at = 0.0
        self._kill_requested = trio.Event()

    # --- public interface ---

    def state(self) -> UpState:
        nodes = tuple(
            RunningNode(
                name=slot.node.name,
                group=slot.node.group,
                kind=slot.node.kind,
                process=slot.child.id if slot.child is not None else None,
                listen=str(slot.node.listen),
                state=slot.state,
                restarts=slot.restarts,
                since_ms=slot.since_ms,
            )
            for slot in self._slots.values()
        )
        brokers_first = tuple(sorted(nodes, key=lambda node: node.kind != "broker"))
        return UpState(
            supervisor=own_process_id(),
            namesrv=";".join(self.config.namesrv_addresses()),
            control=self._control,
            restarts_dead_nodes=self._restarts,
            ephemeral=self._ephemeral,
            started_ms=self._started_ms,
            nodes=brokers_first,
        )

    @property
    def is_stopping(self) -> bool:
        return self._is_stopping

    def leader_of(self, group: str) -> str | None:
        """Return the name of the Raft group's last reported leader."""
        return self._leaderships[group].node

    def request_stop(self) -> None:
        """Request a graceful shutdown. A second request kills the nodes immediately.

        Requests within half a second of the first are ignored, because a launcher such as `uv run` may deliver one
        Ctrl-C twice.
        """
        now = self._env.clock.monotonic()
        if self._stop_requested.is_set() and now - self._stop_requested_at > DOUBLED_WITHIN_S:
            self._kill_requested.set()
        if not self._stop_requested.is_set():
            self._stop_requested_at = now
        self._stop_requested.set()

    def start_again(self, name: str) -> None:
        """Start a stopped node now, skipping the restart delay. This also works if automatic restarts are disabled."""
        self._slots[name].wake.set()

    def format_at_next_start(self, name: str) -> None:
        """Pass --format instead of --join at the broker's next start.

        If its directory is empty, the broker then creates a new log and copies nothing from its peers. Chaos tests use
        this to simulate an operator's mistake.
        """
        self._slots[name].is_format_requested = True

    def missing(self) -> str:
        """Describe what startup is still waiting for. Return "" if startup has finished or has not begun."""
        if not self._started_ms:
            return ""
        late = [slot.start_blocker or slot.node.name for slot in self._slots.values() if not slot.ready.is_set()]
        if late:
            return f"{', '.join(late)} to be ready"
        if leaderless := self._leaderless():
            return f"a leader of {', '.join(leaderless)}"
        return f"{', '.join(unrouted)} to register" if (unrouted := self._unrouted()) else ""

    # --- lifecycle ---

    async def run(self) -> None:
        """Start all nodes, set `ready` once they are up, and supervise them until `request_stop` is called.

        Raises UpRefused if the data directory or a port is unusable, StartFailed if a node exits before it is ready,
        and NotReadyInTime if startup stalls. Cancelling this call kills the nodes.
        """
        with lock_data(self._env, self.layout):
            identity = self._identity = prepare(self._env, self.layout, self.config)
            if self._enter_machine is None:
                await refuse_taken_ports(self._env, self.config)
            self._unformatted = frozenset(name for name, group in identity.groups.items() if not group.is_formatted)
            self._control = socket_path(self.layout.data, "up.sock")
            self._started_ms = self._env.clock.wall_ms()
            try:
                await self._run_nodes()
            finally:
                self._files.remove_state()

    async def _run_nodes(self) -> None:
        async with trio.open_nursery() as nursery:
            for group in self.config.groups:
                if self._runs_balancers and group.address is not None:
                    from quorate.cluster.balancer import Balancer

                    members = partial(self._running_members, group.name)
                    await nursery.start(Balancer(self._env, group.name, group.address, members).run)
            nursery.start_soon(self._files.run)
            for slot in self._slots.values():
                nursery.start_soon(self._supervise, slot)
            serve = partial(serve_local, respond_within_s=RESPONSE_WITHIN_S)
            await nursery.start(serve, self._control, self._handle_request)
            with trio.CancelScope() as starting:
                nursery.start_soon(self._cancel_on_stop, starting)
                await self._wait_ready()
                self.ready.set()
            await self._stop_requested.wait()
            await self._stop_nodes()
            nursery.cancel_scope.cancel()

    def _running_members(self, group: str) -> list[Address]:
        """Return the client addresses of the Raft group's nodes that are up, the leader's first."""
        nodes = [slot.node for slot in self._slots.values() if slot.node.group == group and slot.state == "up"]
        return [node.listen for node in sorted(nodes, key=lambda node: node.name != self.leader_of(group))]

    async def _cancel_on_stop(self, scope: trio.CancelScope) -> None:
        await self._stop_requested.wait()
        scope.cancel()

    async def _wait_ready(self) -> None:
        """Wait for startup to finish. Raises NotReadyInTime if startup stalls.

        If nodes are only repairing their logs or not yet registered, this returns normally, and sets `self.notice`.
        """
        if not await self._is_ready_in_time():
            self.notice = await self._why_not_ready()
        assert self._identity is not None
        former, self._identity = self._identity, self._identity.formatted()
        self._unformatted = frozenset()
        if self._identity != former:
            self._files.put_identity(self._identity)
        seconds = (self._env.clock.wall_ms() - self._started_ms) / 1000
        self._emit("all_ready", None, f"ready in {seconds:.1f} s" + (f"; {self.notice}" if self.notice else ""))

    async def _is_ready_in_time(self) -> bool:
        """Wait until all nodes are ready and all leaders registered. Return False if startup stops making progress."""

        async def all_ready() -> None:
            for slot in self._slots.values():
                await slot.ready.wait()
            for leadership in self._leaderships.values():
                await leadership.known.wait()
                await leadership.routed.wait()

        return await self._wait_while_progressing(all_ready, self._progress)

    async def _wait_while_progressing(self, wait: Callable[[], Awaitable[None]], measure: Callable[[], object]) -> bool:
        """Return True once `wait` returns, or False once the result of `measure` has not changed for READY_WITHIN_S.

        `wait` is cancelled for each measurement, and then called again.
        """
        clock = self._env.clock
        progress, since = measure(), clock.monotonic()
        while clock.monotonic() - since < READY_WITHIN_S:
            with clock.move_on_after(PROGRESS_LOOK_S):
                await wait()
                return True
            before, progress = progress, measure()
            if progress != before:
                since = clock.monotonic()
        return False

    def _progress(self) -> tuple[object, ...]:
        """Return a value that changes whenever startup makes progress.

        It consists of the CPU time of each starting node and the number of Raft groups without a leader. Restarted
        nodes are left out, so that a crash loop does not count as progress.
        """
        work = [slot.work() for slot in self._slots.values() if not slot.was_ready]
        return work, len(self._leaderless())

    async def _why_not_ready(self) -> str:
        """Return a notice that says why startup has stalled, or raise NotReadyInTime. See `_wait_ready`."""
        late = [slot.node.name for slot in self._slots.values() if not slot.ready.is_set()]
        if late:
            names = ", ".join(late)
            raise NotReadyInTime(
                f"{names} not ready, and no progress seen for {READY_WITHIN_S:.0f} s\n{self._log_tail(late[0])}\n"
                f"{_retry_advice()}"
            )
        if not (leaderless := self._leaderless()):
            return f"not every name server lists {', '.join(self._unrouted())}; run `{command('doctor')}` for the cause"
        views = await self._views_of(leaderless)
        repairing = [_describe_repairs(view) for view in views]
        if all(repairing):
            return "; ".join(repairing)
        text = f"no leader of {', '.join(leaderless)} within {READY_WITHIN_S:.0f} s; logs are in {self.layout.logs}"
        raise NotReadyInTime("\n".join([text, *_problems_of(views), _retry_advice()]))

    def _leaderless(self) -> list[str]:
        return [name for name, leadership in self._leaderships.items() if not leadership.known.is_set()]

    def _unrouted(self) -> list[str]:
        return [name for name, leadership in self._leaderships.items() if not leadership.routed.is_set()]

    async def _views_of(self, groups: Sequence[str]) -> list[GroupView]:
        """Query the nodes of the given Raft groups for their state."""
        import quorate
        from quorate.cluster.credentials import cluster_credentials
        from quorate.cluster.raft_groups import view_groups

        nodes = self.config.nodes()
        addresses = {name: [str(node.listen) for node in nodes if node.group == name] for name in groups}
        credentials = cluster_credentials(self._env.files, self.config)
        async with quorate.connect(self.config.namesrv_addresses(), env=self._env, credentials=credentials) as client:
            return await view_groups(self._env, client, addresses)

    # --- one node ---

    async def _supervise(self, slot: _Slot) -> None:
        """Start a node, and restart it whenever it exits, until the cluster stops."""
        while True:
            await self._wait_startable(slot)
            if self._is_stopping:
                return
            try:
                child = self._spawn(slot)
            except OSError as error:  # possibly transient: out of disk space, descriptors or memory
                await self._wait_after_failed_spawn(slot, error)
                continue
            code = await self._run_once(slot, child)
            self._settle_leadership(slot)
            if self._is_stopping:
                return
            if not self.ready.is_set() and not slot.was_ready:
                raise StartFailed(
                    f"{slot.node.name} ended with {describe_exit(code)}\n{self._log_tail(slot.node.name)}"
                )
            was_requested = slot.is_restart_requested  # a requested restart is not a failed start
            slot.failed_starts = 0 if slot.ready.is_set() or was_requested else slot.failed_starts + 1
            if was_requested:
                self._emit("exited", slot.node.name, f"{slot.node.name} stopped for a restart")
            elif code < 0:
                self._emit("killed", slot.node.name, f"{slot.node.name} {describe_exit(code)}")
            else:
                self._emit("exited", slot.node.name, f"{slot.node.name} ended with {describe_exit(code)}")
            slot.wake = trio.Event()
            if not was_requested:
                pause = RESTART_AFTER_S if slot.failed_starts < FAILED_STARTS_MAX else RESTART_AFTER_FAILED_STARTS_S
                if self._restarts:
                    with self._env.clock.move_on_after(pause):
                        await slot.wake.wait()
                else:
                    await slot.wake.wait()
            if self._is_stopping:
                return
            slot.is_restart_requested = False
            slot.restarts += 1
            self._emit("restarting", slot.node.name, f"{slot.node.name} is restarting")

    async def _wait_startable(self, slot: _Slot) -> None:
        """Wait until it is safe to start the node, or until the cluster stops.

        A node with an empty directory must copy the log from its peers, so it waits until enough of them have the log.
        """
        while not self._is_stopping:
            reason = self._start_blocker(slot.node)
            if reason is not None and reason != slot.start_blocker:
                self._emit("refused", slot.node.name, reason)
            slot.start_blocker = reason
            if reason is None:
                return
            slot.wake = trio.Event()
            with self._env.clock.move_on_after(RESTART_AFTER_FAILED_STARTS_S):
                await slot.wake.wait()

    def _start_blocker(self, node: Node) -> str | None:
        """Return the reason why the node must not be started, or None.

        A node with an empty directory must not start if too many of its peers have lost their logs as well.
        """
        files, layout = self._env.files, self.layout
        if node.group is None or node.group in self._unformatted or not is_node_blank(files, layout.node(node.name)):
            return None
        group = self.config.group(node.group)
        folders = {each.id: layout.node(each.name) for each in self.config.nodes() if each.group == node.group}
        lost = lost_folders(files, group, folders)
        if not lost:
            return None
        return (
            f"{node.name} is not started: {as_lost(lost)}, and the remaining nodes of {group.name} are not a "
            "majority; restore the data, or wait for the nodes that are being refilled"
        )

    def _spawn(self, slot: _Slot) -> Child:
        """Spawn the node's process. Raises OSError."""
        files, stderr = self._env.files, self.layout.stderr(slot.node.name)
        slot.stderr_bytes = len(files.read_bytes(stderr)) if files.exists(stderr) else 0
        if slot.stderr_bytes > STDERR_BYTES:
            files.rename(stderr, f"{stderr}.1")
            slot.stderr_bytes = 0
        arguments = self._arguments(slot)
        with nullcontext() if self._enter_machine is None else self._enter_machine(slot.node.name):
            return spawn(
                arguments,
                stderr_path=stderr,
                event_fd_option="--event-fd",
                bytecode=self.layout.bytecode,
                environment=self._environment,
            )

    async def _wait_after_failed_spawn(self, slot: _Slot, error: OSError) -> None:
        reason = f"{slot.node.name} cannot be started: {error}"
        if not self.ready.is_set() and not slot.was_ready:
            raise StartFailed(reason)
        if reason != slot.spawn_error:
            self._emit("refused", slot.node.name, reason)
        slot.spawn_error = reason
        slot.wake = trio.Event()
        with self._env.clock.move_on_after(RESTART_AFTER_S):
            await slot.wake.wait()

    async def _run_once(self, slot: _Slot, child: Child) -> int:
        slot.ready = trio.Event()
        slot.child = child
        slot.spawn_error = None
        self._set_state(slot, "starting")
        self._emit("started", slot.node.name, f"{slot.node.name} started, pid {child.pid}")
        try:
            async with child.events:
                await self._read_events(slot, child)
            code = await child.wait()
        except BaseException:
            child.send_signal(signal.SIGKILL)
            with trio.CancelScope(shield=True):  # this takes milliseconds, and leaves no zombie
                await child.wait()
            raise
        slot.child = None
        self._set_state(slot, "down")
        return code

    def _arguments(self, slot: _Slot) -> list[str]:
        node = slot.node
        arguments = [
            *self._command,
            "serve",
            node.name,
            "--data",
            self.layout.data,
            "--managed",
            str(own_process_id().pid),
        ]
        if node.group is None:
            return arguments
        folder = self.layout.node(node.name)
        is_founder = node.id in {founder.name for founder in self.config.group(node.group).founders}
        if slot.is_format_requested or (is_founder and node.group in self._unformatted):
            slot.is_format_requested = False
            arguments.append("--format")
        elif is_node_blank(self._env.files, folder):
            arguments.append("--join")
            self._env.files.make_dirs(folder)
            self._env.files.write_atomic(filling_mark(folder), b"")
            self._emit("blank", node.name, f"{node.name} has no data; it will be refilled by its peers")
        elif self._env.files.exists(filling_mark(folder)):
            arguments.append("--join")  # it exited while being refilled, and must report when that is done
        return arguments

    async def _read_events(self, slot: _Slot, child: Child) -> None:
        """Read and handle the JSON events that a node's process writes to its pipe, until the pipe is closed."""
        pending = b""
        async for chunk in child.events:
            *lines, pending = (pending + chunk).split(b"\n")
            for line in lines:
                self._handle_event(slot, json.loads(line))

    def _handle_event(self, slot: _Slot, event: dict[str, Any]) -> None:
        match event.get("event"):
            case "ready":
                slot.was_ready = True
                slot.ready.set()
                self._set_state(slot, "up")
                self._emit("ready", slot.node.name, f"{slot.node.name} ready on {slot.node.listen}")
            case "filled":
                mark = filling_mark(self.layout.node(slot.node.name))
                if self._env.files.exists(mark):
                    try:
                        self._env.files.unlink(mark)
                    except OSError as error:  # the node reports "filled" again at its next start
                        self._emit("disk", slot.node.name, f"cannot remove {mark} ({error.strerror})")
                        return
                    self._emit("filled", slot.node.name, f"{slot.node.name} has caught up with its Raft group")
            case "routed" if slot.node.group is not None:
                self._leaderships[slot.node.group].routed.set()
            case "role" if slot.node.group is not None and not self._is_stopping:
                self._on_role(slot.node.name, event)
                self._handle_role(slot.node.group, slot.node.name, event)

    def _handle_role(self, group: str, name: str, event: dict[str, Any]) -> None:
        leadership = self._leaderships[group]
        term = int(event["term"])
        if event["role"] == "leader" and event["ready"]:
            if term < leadership.term or (leadership.node, leadership.term) == (name, term):
                return
            text = f"{name} leader elected, term {term}"
            if leadership.lost_at is not None:
                text += f", {self._env.clock.monotonic() - leadership.lost_at:.2f} s without leader"
            leadership.node, leadership.term, leadership.lost_at = name, term, None
            leadership.known.set()
            self._emit("leader", name, text)
        elif leadership.node == name and event["role"] != "leader":
            leadership.node, leadership.lost_at = None, self._env.clock.monotonic()
            self._emit("no_leader", name, f"{name} stepped down as leader of {group}, term {term}")

    def _settle_leadership(self, slot: _Slot) -> None:
        """If the node that just exited was its Raft group's leader, mark the group as leaderless."""
        for leadership in self._leaderships.values():
            if leadership.node == slot.node.name:
                leadership.node, leadership.lost_at = None, self._env.clock.monotonic()

    def _set_state(self, slot: _Slot, state: State) -> None:
        slot.state = state
        slot.since_ms = self._env.clock.wall_ms()
        self._files.put_state(self.state())

    # --- stopping ---

    async def _stop_nodes(self) -> None:
        self._is_stopping = True
        self._emit("stopping", None, "stopping")
        for slot in self._slots.values():
            slot.wake.set()
        for kind in ("broker", "namesrv"):  # brokers unregister from the name servers, so those stop last
            slots = [slot for slot in self._slots.values() if slot.node.kind == kind]
            # A node that is still loading has no signal handlers yet, and SIGINT would leave a traceback in its stderr.
            self._signal([slot for slot in slots if slot.ready.is_set()], signal.SIGINT)
            self._signal([slot for slot in slots if not slot.ready.is_set()], signal.SIGTERM)
            with self._env.clock.move_on_after(STOP_WITHIN_S):
                await self._wait_ended(slots)
            self._signal(slots, signal.SIGKILL)
            with trio.CancelScope(shield=True):
                await self._wait_ended(slots)
        self._emit("stopped", None, "stopped")

    def _signal(self, slots: Sequence[_Slot], number: int) -> None:
        for slot in slots:
            if slot.child is not None:
                slot.child.send_signal(number)
                slot.child.send_signal(signal.SIGCONT)  # a paused node handles no signal until it continues

    async def _wait_ended(self, slots: Sequence[_Slot]) -> None:
        while any(slot.child is not None for slot in slots):
            if self._kill_requested.is_set():
                self._signal(slots, signal.SIGKILL)
            await self._env.clock.sleep(0.01)

    # --- control socket ---

    async def _handle_request(self, request: dict[str, Any]) -> dict[str, Any]:
        """Handle a request about one node.

        `restart` responds once the node is ready again. `drain` begins the slower restart of `quorate restart
        --rolling`, and responds at once, like `describe`, with which the command follows that restart.
        """
        action = request.get("do")
        if action not in ("restart", "drain", "describe"):
            return {"error": f"unknown request {action!r}"}
        slot = self._slots.get(str(request.get("node")))
        if slot is None:
            return {"error": f"no node {request.get('node')!r}"}
        if action == "restart":
            return await self._restart(slot)
        if action == "drain" and not slot.is_restart_requested:  # a second signal would cut the drain short
            self._begin_restart(slot, signal.SIGUSR1)
        failure = slot.start_blocker or slot.spawn_error
        if failure is None and slot.failed_starts:
            failure = f"it exited before it was ready\n{self._log_tail(slot.node.name)}"
        return {"pid": None if slot.child is None else slot.child.pid, "state": slot.state, "failure": failure}

    def _begin_restart(self, slot: _Slot, number: int) -> None:
        """Stop the node with the signal `number` if it is running, and have it started again without a delay."""
        slot.is_restart_requested = slot.child is not None
        slot.failed_starts = 0
        self._signal([slot], number)
        slot.wake.set()

    async def _restart(self, slot: _Slot) -> dict[str, Any]:
        reason = self._start_blocker(slot.node) if slot.child is None else None
        if reason is not None:
            return {"error": reason}
        before = slot.child.pid if slot.child is not None else None
        name = slot.node.name
        ended_ready = begun = slot.ready

        async def ready_or_exited() -> None:
            nonlocal begun
            while begun is ended_ready:
                await self._env.clock.sleep(0.01)
                begun = slot.ready
            while not begun.is_set() and slot.ready is begun and slot.failed_starts == 0:
                await self._env.clock.sleep(0.01)

        self._begin_restart(slot, signal.SIGTERM)
        problem = f"not ready again within {RESTART_MAX_S:.0f} s"
        with self._env.clock.move_on_after(RESTART_MAX_S):
            if not await self._wait_while_progressing(ready_or_exited, slot.work):
                problem = f"not ready again, and no progress seen for {READY_WITHIN_S:.0f} s"
            elif slot.child is not None and begun.is_set():
                return {"node": name, "pid": slot.child.pid, "pid_before": before}
            else:
                problem = "exited before it was ready"
        return {"error": f"{name} {problem}\n{self._log_tail(name)}"}

    # --- events ---

    def _emit(self, kind: str, node: str | None, text: str) -> None:
        event = Event(at_ms=self._env.clock.wall_ms(), kind=kind, node=node, text=text)
        self.events.append(event)
        try:
            self._on_event(event)
        except BrokenPipeError:
            raise  # the reader of the pipe has exited
        except OSError:
            return  # output to a full disk: drop the line rather than stop the nodes

    def _log_tail(self, name: str) -> str:
        """Return the last lines of the node's stderr output, or else of its log, indented for an error message."""
        lines: list[str] = []
        for path, start in ((self.layout.stderr(name), self._slots[name].stderr_bytes), (self.layout.log(name), 0)):
            if not lines and self._env.files.exists(path):
                text = self._env.files.read_bytes(path)[start:][-LOG_TAIL_BYTES:].decode(errors="replace")
                lines = text.splitlines()[-LOG_TAIL_LINES:]
        return "\n".join([*(f"  {line}" for line in lines), f"  its log: {self.layout.log(name)}"])


def _retry_advice() -> str:
    """Return the advice to append to a startup error message."""
    return f"all nodes were stopped; run `{command('doctor')}` to look for a cause, or `{command('up')}` to try again"


def _describe_repairs(view: GroupView) -> str:
    """Describe which nodes of a leaderless Raft group are repairing their logs, and what each is waiting for.

    Returns "" if no node is repairing its log.
    """
    repairing = [node.raft for node in view.nodes if node.raft.state in MENDING]
    if not repairing:
        return ""
    nodes = ", ".join(f"{each.node_id} is {each.state}: {each.waits_for}" for each in repairing)
    return f"{view.name} has no leader yet ({nodes})"


def _problems_of(views: Sequence[GroupView]) -> list[str]:
    """Return the problems that `quorate doctor` would report for the given Raft groups."""
    from quorate.cluster.doctor import check_group

    found = [finding for view in views for finding in check_group(view, None) if finding.level != "ok"]
    return [f"  {finding.about}: {finding.text}" for finding in found]
