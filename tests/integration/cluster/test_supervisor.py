"""The supervisor with stand-ins for nodes: start, restart, refusals, orderly stop, and what it reports and writes."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import socket
from pathlib import Path

import pytest
import trio
import trio.testing
from attrs import evolve

from quorate.cluster.config import ClusterConfig
from quorate.cluster.layout import Layout, UpRefused, read_identity, read_up_state
from quorate.cluster.node_control import RESTART_MAX_S, ControlFailed, pause_node, process_state, restart_node
from quorate.cluster.raft_groups import GroupView, NodeView
from quorate.cluster.supervisor import Event, NotReadyInTime, StartFailed, Supervisor
from quorate.runtime.env import Env
from quorate.runtime.real import real_env
from quorate.runtime.system.local_socket import ask_local
from tests.support.cluster.supervisor import FAKE, free_config, lose_log, running
from tests.support.env import HANG_S, wait_until


@pytest.fixture
def env() -> Env:
    return real_env()


def up_nodes(supervisor: Supervisor) -> set[str]:
    return {node.name for node in supervisor.state().nodes if node.state == "up"}


def pids(supervisor: Supervisor) -> dict[str, int | None]:
    return {node.name: node.pid for node in supervisor.state().nodes}


async def test_start_reports_the_running_nodes_and_stop_leaves_nothing(env: Env, tmp_path: Path) -> None:
    events: list[Event] = []
    layout = Layout(str(tmp_path))
    async with running(env, tmp_path, events) as supervisor:
        state = read_up_state(env.files, layout)
        assert state == supervisor.state()
        assert state is not None
        assert state.is_running
        document = state.document(layout.data)
        assert list(document) == ["namesrv", "data", "nodes"]
        assert [list(node) for node in document["nodes"]] == [["name", "group", "kind", "pid", "listen"]] * 3 + [
            ["name", "kind", "pid", "listen"]
        ]
        assert all(node.pid is not None for node in state.nodes)
        assert supervisor.leader_of("broker-a") == "n1"
        identity = read_identity(env.files, layout)
        assert identity is not None
        assert identity.groups["broker-a"].is_formatted
        held = [node.process for node in state.nodes]
    assert not any(process.is_running for process in held if process)
    assert read_up_state(env.files, layout) is None
    kinds = [event.kind for event in events]
    assert kinds.count("started") == kinds.count("ready") == 4
    assert kinds[-3:] == ["all_ready", "stopping", "stopped"]
    leader = next(event for event in events if event.kind == "leader")
    assert leader.text == "n1 leader elected, term 1"


async def test_format_is_asked_for_once(env: Env, tmp_path: Path) -> None:
    for _ in range(2):
        async with running(env, tmp_path, []):
            pass
    first, second = (tmp_path / "n0.starts").read_text().splitlines()
    assert "--format" in first
    assert "--format" not in second
    assert "--format" not in (tmp_path / "ns0.starts").read_text()


async def test_killed_leader_is_told_and_comes_back_after_a_second(env: Env, tmp_path: Path) -> None:
    events: list[Event] = []
    async with running(env, tmp_path, events) as supervisor:
        before = pids(supervisor)
        killed = supervisor.state().node("n1")
        assert killed is not None
        assert killed.process is not None
        (tmp_path / "leader").write_text("")
        killed_at = env.clock.monotonic()
        killed.process.send_signal(signal.SIGKILL)
        await wait_until(lambda: "killed" in [event.kind for event in events], what="n1's end is noticed")
        (tmp_path / "leader").write_text("n2 2")
        await wait_until(lambda: supervisor.leader_of("broker-a") == "n2", what="n2 leads")
        await wait_until(lambda: [e.kind for e in events].count("ready") == 5, what="n1 is back")
        assert env.clock.monotonic() - killed_at >= 1.0
        after = pids(supervisor)
        assert after["n1"] != before["n1"]
        assert {name: after[name] for name in ("ns0", "n0", "n2")} == {
            name: before[name] for name in ("ns0", "n0", "n2")
        }
        state = read_up_state(env.files, Layout(str(tmp_path)))
        assert state is not None
        node = state.node("n1")
        assert node is not None
        assert (node.pid, node.restarts, node.state) == (after["n1"], 1, "up")
    texts = [event.text for event in events]
    assert "n1 killed by SIGKILL" in texts
    assert any(re.fullmatch(r"n2 leader elected, term 2, \d+\.\d\d s without leader", text) for text in texts)


async def test_without_restarts_dead_stays_dead_until_asked(env: Env, tmp_path: Path) -> None:
    events: list[Event] = []
    async with running(env, tmp_path, events, restarts=False) as supervisor:
        node = supervisor.state().node("n0")
        assert node is not None
        assert node.process is not None
        node.process.send_signal(signal.SIGKILL)
        await wait_until(lambda: pids(supervisor)["n0"] is None, what="n0 is down")
        await trio.sleep(1.2)
        assert pids(supervisor)["n0"] is None
        reply = await ask_local(supervisor.state().control, {"do": "restart", "node": "n0"}, timeout_s=HANG_S)
        assert reply == {"node": "n0", "pid": pids(supervisor)["n0"], "pid_before": None}
        before = pids(supervisor)["n2"]
        reply = await ask_local(supervisor.state().control, {"do": "restart", "node": "n2"}, timeout_s=HANG_S)
        assert reply["pid_before"] == before
        assert reply["pid"] == pids(supervisor)["n2"] != before
        assert "error" in await ask_local(supervisor.state().control, {"do": "restart", "node": "n9"}, timeout_s=HANG_S)
        (tmp_path / "n2.exit").write_text("its disk is gone 1")
        reply = await ask_local(supervisor.state().control, {"do": "restart", "node": "n2"}, timeout_s=HANG_S)
        assert "n2 exited before it was ready" in reply["error"] and "its disk is gone" in reply["error"]
        assert "error" in await ask_local(supervisor.state().control, {"do": "dance"}, timeout_s=HANG_S)


async def test_a_paused_node_can_be_restarted(env: Env, tmp_path: Path) -> None:
    async with running(env, tmp_path, []) as supervisor:
        node = supervisor.state().node("n0")
        assert node is not None
        before = pause_node(node)
        await wait_until(lambda: process_state(node) == "paused", what="n0 is paused")
        assert await restart_node(supervisor.state(), "n0") != before
        assert process_state(node) == "down"
        with pytest.raises(ControlFailed, match="n0 is not running"):
            pause_node(node)


async def test_a_node_that_ends_at_start_is_shown_with_its_last_words(env: Env, tmp_path: Path) -> None:
    (tmp_path / "leader").write_text("n1 1")
    (tmp_path / "n2.exit").write_text("n2: the moon is in the way 3")
    supervisor = Supervisor(
        env, await free_config(env), Layout(str(tmp_path)), on_event=lambda event: None, command=FAKE
    )
    with pytest.RaisesGroup(pytest.RaisesExc(StartFailed, match=r"n2 ended with exit code 3\n.*moon is in the way")):
        await supervisor.run()
    assert read_up_state(env.files, Layout(str(tmp_path))) is None
    identity = read_identity(env.files, Layout(str(tmp_path)))
    assert identity is not None
    assert not identity.groups["broker-a"].is_formatted  # so the next start may format it again


@pytest.mark.parametrize(
    ("states", "is_left_alone"), [(("repairing", "serving"), True), (("serving", "serving"), False)]
)
async def test_the_supervisor_does_not_interrupt_nodes_that_repair_their_logs(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, states: tuple[str, ...], is_left_alone: bool
) -> None:
    """Without a leader after the usual time the start fails, unless nodes are at work that takes longer."""

    async def views(self: Supervisor, groups: list[str]) -> list[GroupView]:
        assert groups == ["broker-a"]
        reports = [
            {"node_id": f"n{k}", "state": state, "waits_for": "entry 5", "members": [], "learners": []}
            for k, state in enumerate(states)
        ]
        return [
            GroupView("broker-a", tuple(NodeView(f"127.0.0.1:{k}", "broker-a", each) for k, each in enumerate(reports)))
        ]

    monkeypatch.setattr(Supervisor, "_views_of", views)
    monkeypatch.setattr("quorate.cluster.supervisor._problems_of", lambda views: [])
    (tmp_path / "leader").write_text("")
    events: list[Event] = []
    supervisor = Supervisor(env, await free_config(env), Layout(str(tmp_path)), on_event=events.append, command=FAKE)
    ended = trio.Event()

    async def run() -> None:
        try:
            await supervisor.run()
        except* NotReadyInTime:
            pass
        ended.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await wait_until(lambda: supervisor.missing() == "a leader of broker-a", what="all nodes")
        monkeypatch.setattr("quorate.cluster.supervisor.READY_WITHIN_S", 1.0)
        await wait_until(lambda: ended.is_set() or supervisor.ready.is_set(), what="the end of the start")
        assert supervisor.ready.is_set() is is_left_alone
        if is_left_alone:
            assert supervisor.notice == "broker-a has no leader yet (n0 is repairing: entry 5)"
            assert all(node.pid is not None and node.restarts == 0 for node in supervisor.state().nodes)
            assert events[-1].text.endswith(supervisor.notice)
            supervisor.request_stop()
        await ended.wait()


async def test_a_start_may_take_long_while_a_node_is_at_work(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starts may take long on a busy machine or with a long log. But a node that only waits is given up."""
    monkeypatch.setattr("quorate.cluster.supervisor.PROGRESS_LOOK_S", 0.05)
    # A starting node has used another second of CPU time at every poll, however little this machine gives it.
    seconds = itertools.count()
    monkeypatch.setattr("quorate.cluster.supervisor.cpu_seconds", lambda pid: next(seconds))
    late = tmp_path / "n2.late"
    late.touch()
    (tmp_path / "leader").write_text("n1 1")
    supervisor = Supervisor(
        env, await free_config(env), Layout(str(tmp_path)), on_event=lambda event: None, command=FAKE
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.run)
        await wait_until(lambda: up_nodes(supervisor) == {"n0", "n1", "ns0"}, what="all but n2")
        monkeypatch.setattr("quorate.cluster.supervisor.READY_WITHIN_S", 0.6)
        await trio.sleep(1.2)
        assert not supervisor.ready.is_set()
        monkeypatch.undo()
        late.unlink()
        await wait_until(supervisor.ready.is_set, what="the end of the start")
        assert [node.restarts for node in supervisor.state().nodes] == [0] * 4
        supervisor.request_stop()
    late.touch()
    again = Supervisor(env, await free_config(env), Layout(str(tmp_path)), on_event=lambda event: None, command=FAKE)
    with pytest.RaisesGroup(
        pytest.RaisesExc(NotReadyInTime, match=r"n2 not ready, and no progress seen for 1 s"), flatten_subgroups=True
    ):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(again.run)
            await wait_until(lambda: again.missing() == "n2 to be ready", what="all but n2")
            monkeypatch.setattr("quorate.cluster.supervisor.READY_WITHIN_S", 0.6)


@pytest.mark.parametrize("registers", [True, False])
async def test_a_start_says_what_it_waits_for(env, tmp_path, monkeypatch, registers):
    (tmp_path / "n2.late").touch()
    (tmp_path / "leader").write_text("")
    supervisor = Supervisor(
        env, await free_config(env), Layout(str(tmp_path)), on_event=lambda event: None, command=FAKE
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.run)
        await wait_until(lambda: supervisor.missing() == "n2 to be ready", what="all but n2")
        (tmp_path / "n2.late").unlink()
        await wait_until(lambda: supervisor.missing() == "a leader of broker-a", what="all nodes")
        (tmp_path / "unregistered").touch()
        (tmp_path / "leader").write_text("n1 1")
        await wait_until(lambda: supervisor.missing() == "broker-a to register", what="a leader")
        assert not supervisor.ready.is_set()
        if registers:
            (tmp_path / "unregistered").unlink()
        else:
            monkeypatch.setattr("quorate.cluster.supervisor.READY_WITHIN_S", 0.1)
        await supervisor.ready.wait()
        assert supervisor.notice.split(";")[0] == ("" if registers else "not every name server lists broker-a")
        supervisor.request_stop()


async def test_a_stop_while_a_node_is_loading_leaves_no_traceback(env: Env, tmp_path: Path) -> None:
    (tmp_path / "n2.loading").touch()
    (tmp_path / "leader").write_text("n1 1")
    layout = Layout(str(tmp_path))
    supervisor = Supervisor(env, await free_config(env), layout, on_event=lambda event: None, command=FAKE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.run)
        await wait_until(lambda: (tmp_path / "n2.starts").exists(), what="n2 to be started")
        supervisor.request_stop()
    assert env.files.read_bytes(layout.stderr("n2")) == b""


async def test_the_output_file_of_a_node_is_bounded(env: Env, tmp_path: Path) -> None:
    stderr = tmp_path / "logs" / "n0.err"
    stderr.parent.mkdir()
    stderr.write_bytes(b"cannot start\n" * 100_000)
    async with running(env, tmp_path, []):
        assert env.files.read_bytes(str(stderr)) == b""
    assert env.files.listdir(str(stderr.parent)).count("n0.err.1") == 1


async def test_a_node_may_be_restarted_while_it_starts_again(env: Env, tmp_path: Path) -> None:
    """As `quorate kill n1` and `quorate restart n1` do, one right after the other."""

    def starts() -> int:
        return len((tmp_path / "n1.starts").read_text().splitlines())

    async with running(env, tmp_path, []) as supervisor:
        late = tmp_path / "n1.late"
        late.touch()
        pid = pids(supervisor)["n1"]
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        await wait_until(lambda: starts() == 2, what="the next process")
        replies: list[dict[str, object]] = []

        async def restart() -> None:
            question = {"do": "restart", "node": "n1"}
            replies.append(await ask_local(supervisor.state().control, question, timeout_s=HANG_S))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(restart)
            await wait_until(lambda: starts() == 3, what="the one after it")
            late.unlink()
        assert replies[0].get("node") == "n1", replies


@pytest.mark.parametrize("phase", ["stopping", "late"])
async def test_a_restart_may_take_long_while_the_node_is_at_work(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, phase: str
) -> None:
    hold, polls = tmp_path / f"n2.{phase}", itertools.count()

    def cpu_seconds(pid: int) -> float:
        if (seconds := next(polls)) == 20:  # twice READY_WITHIN_S
            monkeypatch.setattr("quorate.cluster.supervisor.READY_WITHIN_S", HANG_S)
            hold.unlink()
        return seconds

    async with running(env, tmp_path, []) as supervisor:
        hold.touch()
        monkeypatch.setattr("quorate.cluster.supervisor.PROGRESS_LOOK_S", 0.05)
        monkeypatch.setattr("quorate.cluster.supervisor.READY_WITHIN_S", 0.5)
        monkeypatch.setattr("quorate.cluster.supervisor.cpu_seconds", cpu_seconds)
        before = pids(supervisor)["n2"]
        assert await restart_node(supervisor.state(), "n2") == pids(supervisor)["n2"] != before


@pytest.mark.parametrize("phase", ["stopping", "late"])
@pytest.mark.parametrize(
    ("cpu_step", "limit", "text"),
    [(0, "READY_WITHIN_S", ", and no progress seen for 1 s"), (1, "RESTART_MAX_S", " within 1 s")],
    ids=["idle", "spinning"],
)
async def test_a_restart_reports_a_stuck_node(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, phase: str, cpu_step: int, limit: str, text: str
) -> None:
    hold, seconds = tmp_path / f"n2.{phase}", itertools.count(step=cpu_step)
    async with running(env, tmp_path, []) as supervisor:
        hold.touch()
        monkeypatch.setattr(f"quorate.cluster.supervisor.{limit}", 0.6)
        monkeypatch.setattr("quorate.cluster.supervisor.cpu_seconds", lambda pid: next(seconds))
        with pytest.raises(ControlFailed, match=f"n2 not ready again{text}\n.*its log"):
            await restart_node(supervisor.state(), "n2")
        hold.unlink()


def test_the_control_socket_outwaits_the_longest_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = trio.testing.MockClock(rate=1)

    async def restart(self: Supervisor, slot: object) -> dict[str, int]:
        clock.jump(RESTART_MAX_S)
        await trio.testing.wait_all_tasks_blocked()
        return {"pid": 7}

    async def main() -> None:
        async with running(real_env(), tmp_path, []) as supervisor:
            assert await restart_node(supervisor.state(), "n2") == 7

    monkeypatch.setattr(Supervisor, "_restart", restart)
    trio.run(main, clock=clock)


async def refusal(env: Env, config: ClusterConfig, folder: Path) -> str:
    supervisor = Supervisor(env, config, Layout(str(folder)), on_event=lambda event: None, command=FAKE)
    with pytest.raises(UpRefused) as raised:
        await supervisor.run()
    message = str(raised.value)
    assert "\n" not in message
    return message


async def test_second_supervisor_in_the_same_folder_is_refused(env: Env, tmp_path: Path) -> None:
    async with running(env, tmp_path, []) as supervisor:
        message = await refusal(env, await free_config(env), tmp_path)
        assert f"process {supervisor.state().supervisor.pid}" in message
        assert "quorate down" in message
        assert read_up_state(env.files, Layout(str(tmp_path))) == supervisor.state()


async def test_taken_port_is_named_with_its_holder(env: Env, tmp_path: Path) -> None:
    config = await free_config(env)
    port = config.groups[0].nodes[1].peer.port
    listener = await env.net.listen("127.0.0.1", port)
    message = await refusal(env, config, tmp_path)
    await listener.aclose()
    assert f"port {port} (n1) is taken by process {env.ids.pid}" in message
    assert "--port-base" in message


async def test_a_port_used_by_an_outgoing_connection_is_named(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listener = await env.net.listen("127.0.0.1", 0)
    with socket.create_connection(listener.address) as connection:
        port = connection.getsockname()[1]
        config = await free_config(env)
        (group,) = config.groups
        moved = evolve(group.nodes[1], peer=group.nodes[1].peer.at(port))
        config = evolve(config, groups=(evolve(group, nodes=(group.nodes[0], moved, *group.nodes[2:])),))
        monkeypatch.setattr("quorate.cluster.ports.outgoing_ports", lambda: (port, port))
        message = await refusal(env, config, tmp_path)
    await listener.aclose()
    assert f"port {port} (n1) is taken by a connection of process {env.ids.pid}" in message
    assert f"uses ports from {port} up for outgoing connections" in message


async def test_an_unwritable_data_directory_is_rejected(env: Env, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    message = await refusal(env, await free_config(env), tmp_path / "file" / "data")
    assert "cannot write to data directory" in message
    assert "--data" in message


async def test_foreign_folders_are_left_alone(env: Env, tmp_path: Path) -> None:
    config = await free_config(env)
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "thesis.txt").write_text("years of work")
    assert "thesis" not in (message := await refusal(env, config, tmp_path))
    assert "no cluster.json" in message
    assert (tmp_path / "n1" / "thesis.txt").read_text() == "years of work"
    for text in ("{}", "[1]", "not JSON", '{"format": 1}'):
        (tmp_path / "cluster.json").write_text(text)
        assert "not a Quorate state file" in await refusal(env, config, tmp_path)
    (tmp_path / "cluster.json").write_text(json.dumps({"format": 99}))
    assert "newer quorate" in await refusal(env, config, tmp_path)


async def test_one_lost_folder_of_three_joins_and_reports_it(env: Env, tmp_path: Path) -> None:
    async with running(env, tmp_path, []):
        pass
    lose_log(tmp_path, "n2")
    events: list[Event] = []
    async with running(env, tmp_path, events):
        pass
    starts = {name: (tmp_path / f"{name}.starts").read_text().splitlines()[-1] for name in ("n0", "n1", "n2")}
    assert ["--join" in starts[name] for name in ("n0", "n1", "n2")] == [False, False, True]
    assert [event.node for event in events if event.kind == "blank"] == ["n2"]


async def test_a_formatted_group_that_lost_most_of_its_folders_is_refused(env: Env, tmp_path: Path) -> None:
    async with running(env, tmp_path, []):
        pass
    lose_log(tmp_path, "n1")
    lose_log(tmp_path, "n2")
    message = await refusal(env, await free_config(env), tmp_path)
    assert f"{tmp_path}/n1 and {tmp_path}/n2 have no data" in message
    assert "not a majority" in message


async def test_nodes_that_lost_most_of_a_running_group_are_not_started_until_the_data_is_back(
    env: Env, tmp_path: Path
) -> None:
    events: list[Event] = []
    async with running(env, tmp_path, events) as supervisor:
        before = pids(supervisor)
        for name in ("n1", "n2"):
            lose_log(tmp_path, name)
            pid = before[name]
            assert pid is not None
            os.kill(pid, signal.SIGKILL)
        await wait_until(lambda: [event.kind for event in events].count("refused") == 2, what="two refusals")
        told = [event.text for event in events if event.kind == "refused"]
        assert all(f"{tmp_path}/n1 and {tmp_path}/n2 have no data" in text for text in told)
        answer = await ask_local(supervisor.state().control, {"do": "restart", "node": "n1"}, timeout_s=HANG_S)
        assert "n1 is not started" in answer["error"]
        (tmp_path / "n2" / "raft" / "format.json").touch()
        answer = await ask_local(supervisor.state().control, {"do": "restart", "node": "n1"}, timeout_s=HANG_S)
        assert answer["pid"] == pids(supervisor)["n1"] != before["n1"]
    assert "--join" in (tmp_path / "n1.starts").read_text().splitlines()[-1]
    assert not [event for event in events if event.kind == "exited"]


async def test_a_folder_that_is_being_filled_counts_as_lost_until_it_has_all(env: Env, tmp_path: Path) -> None:
    events: list[Event] = []

    def lose(supervisor: Supervisor, name: str) -> None:
        pid = pids(supervisor)[name]
        assert pid is not None
        lose_log(tmp_path, name)
        os.kill(pid, signal.SIGKILL)

    def told(kind: str) -> list[str | None]:
        return [event.node for event in events if event.kind == kind]

    async with running(env, tmp_path, events) as supervisor:
        lose(supervisor, "n2")
        await wait_until(lambda: told("ready").count("n2") == 2, what="n2 to be filled")
        lose(supervisor, "n1")
        await wait_until(lambda: told("refused") == ["n1"], what="the refusal")
        assert not env.files.exists(f"{tmp_path}/n1/raft/format.json")
        (tmp_path / "n2.filled").touch()
        await wait_until(lambda: told("filled") == ["n2"], what="n2 to have all")
        answer = await ask_local(supervisor.state().control, {"do": "restart", "node": "n1"}, timeout_s=HANG_S)
        assert "error" not in answer
    # What is still being filled when the cluster stops is filled further after the next start, and reports when it is
    # complete.
    async with running(env, tmp_path, []):
        starts = {name: (tmp_path / f"{name}.starts").read_text().splitlines()[-1] for name in ("n0", "n1", "n2")}
        assert ["--join" in starts[name] for name in ("n0", "n1", "n2")] == [False, True, False]


async def test_members_of_a_formatted_group_stay(env: Env, tmp_path: Path) -> None:
    async with running(env, tmp_path, []):
        pass
    config = await free_config(env)
    alone = evolve(config, groups=(evolve(config.groups[0], nodes=config.groups[0].nodes[:1]),))
    assert "has the initial members n0, n1, n2 in this data directory" in await refusal(env, alone, tmp_path)
