"""Kills, pauses, resumes and restarts the node processes of a cluster that `quorate up` runs on this machine."""

from __future__ import annotations

import signal
from typing import Final

import trio

from quorate.cluster.layout import ClusterError, RunningNode, UpState
from quorate.runtime.system.local_socket import ask_local
from quorate.runtime.system.processes import is_stopped

RESTART_WITHIN_S: Final = 60.0
"""The default timeout of each step of `quorate restart --rolling`."""
RESTART_MAX_S: Final = 600.0
"""The supervisor's longest wait for a restart that makes progress. A node in an endless loop also uses CPU time."""
RESPONSE_WITHIN_S: Final = RESTART_MAX_S + 30.0
"""The timeout at both ends of the control socket, which leaves the supervisor time to report a failed restart."""


class ControlFailed(ClusterError):
    """Raised when a node's process is not running, or does not start again."""


class SupervisorUnreachable(ControlFailed):
    """Raised when the supervisor does not respond on its control socket."""


class RestartTimedOut(ControlFailed):
    """Raised when a restarted node is not ready within RESPONSE_WITHIN_S."""


def process_state(node: RunningNode) -> str:
    """Return the current state of a node's process: starting, up, paused or down."""
    pid = node.pid
    if pid is None:
        return "down"
    return "paused" if is_stopped(pid) else node.state


def kill_node(node: RunningNode) -> int:
    """Kill a node's process with SIGKILL, and return its pid. Raises ControlFailed."""
    return _signal(node, signal.SIGKILL)


def pause_node(node: RunningNode) -> int:
    """Freeze a node's process with SIGSTOP, and return its pid. Raises ControlFailed."""
    return _signal(node, signal.SIGSTOP)


def resume_node(node: RunningNode) -> int:
    """Let a paused node continue, and return its pid. Raises ControlFailed."""
    return _signal(node, signal.SIGCONT)


def _signal(node: RunningNode, number: signal.Signals) -> int:
    if node.process is None or not node.process.send_signal(number):
        raise ControlFailed(f"{node.name} is not running")
    return node.process.pid


async def restart_node(state: UpState, name: str) -> int:
    """Restart a node gracefully, or start it if it is down. Return its new pid once it is ready.

    Raises ControlFailed.
    """
    try:
        reply = await ask_local(state.control, {"do": "restart", "node": name}, timeout_s=RESPONSE_WITHIN_S)
    except (OSError, ValueError) as error:
        raise SupervisorUnreachable(f"the supervisor does not respond ({error})") from None
    except trio.TooSlowError:
        raise RestartTimedOut(f"{name} not ready again within {RESPONSE_WITHIN_S:.0f} s") from None
    if "error" in reply:
        raise ControlFailed(str(reply["error"]))
    return int(reply["pid"])
