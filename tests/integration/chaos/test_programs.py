"""The processes of a scenario's commands."""

from __future__ import annotations

import os
import signal
import sys

import trio

from chaos.history import History
from chaos.live.programs import ProgramCopy, Shell
from chaos.live.scenario import ProgramLine
from quorate.runtime.real import real_env
from quorate.runtime.system.processes import is_stopped, process_id
from quorate.runtime.system.programs import start_program
from tests.support.env import HANG_S, wait_until

FAMILY = "sleep 600 & a=$!; setsid sh -c 'sleep 600 & echo $! > daemon'; echo $$ $a $(cat daemon) > x; mv x pids; wait"
KIT = """
import sys, trio
from quorate.runtime.system.programs import shell_command
async def main():
    async with shell_command(sys.argv[1], sys.argv[2], {}, "/dev/null"):
        await trio.sleep_forever()
trio.run(main)
"""


def shell_in(folder, **variables):
    (folder / "logs").mkdir()
    return Shell(real_env(), str(folder), str(folder), variables)


async def family_in(folder):
    """Return the shell, its child, and a daemon that has left the process group."""
    await wait_until((folder / "pids").exists, what="the processes")
    return [process_id(int(pid)) for pid in (folder / "pids").read_text().split()]


async def test_no_process_outlives_a_killed_kit_even_if_it_is_paused(tmp_path):
    kit = start_program([sys.executable, "-c", KIT, FAMILY, str(tmp_path)])
    try:
        family = await family_in(tmp_path)
        assert [each.send_signal(signal.SIGSTOP) for each in family] == [True] * 3
    finally:
        kit.kill()
    await wait_until(lambda: not any(each.is_running for each in family), what="the end of the processes")


async def test_no_process_outlives_a_killed_keeper(tmp_path):
    run = "echo $PPID > keeper; timeout 600 sh -c 'echo $1 $PPID $$ > x; mv x pids; exec sleep 600' - $$; true"
    async with shell_in(tmp_path).start(run, "log") as command:
        family = await family_in(tmp_path)
        os.kill(int((tmp_path / "keeper").read_text()), signal.SIGKILL)
        await command.wait()
    await wait_until(lambda: not any(each.is_running for each in family), what="the end of the processes")


async def test_faults_reach_the_children_of_a_program(tmp_path):
    shell = shell_in(tmp_path)
    copy = ProgramCopy(ProgramLine(name="a", run=FAMILY), 0, shell, History(shell.env.clock.monotonic))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy.run)
        first = await family_in(tmp_path)
        await wait_until(lambda: copy.signal(signal.SIGSTOP), what="the start")
        await wait_until(lambda: all(is_stopped(each.pid) for each in first), what="the pause")
        (tmp_path / "pids").unlink()
        copy.signal(signal.SIGKILL)
        await copy.start_again()
        assert not any(each.is_running for each in first)
        second = await family_in(tmp_path)
        nursery.cancel_scope.cancel()
    assert copy.exits == 0 and not any(each.is_running for each in second)


async def test_a_program_may_shut_down_after_sigterm(tmp_path):
    shell = shell_in(tmp_path)
    run = """cd . && sh -c 'trap "sleep 0.1; echo clean; exit" TERM; touch ready; while :; do sleep 1; done'; echo on"""
    copy = ProgramCopy(ProgramLine(name="a", run=run), 0, shell, History(shell.env.clock.monotonic))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy.run)
        await wait_until(lambda: (tmp_path / "ready").exists() and copy.is_running, what="the start")
        copy.signal(signal.SIGTERM)
        await copy.wait_until_ended()
        nursery.cancel_scope.cancel()
    assert copy.log().tail.endswith("clean")


async def test_a_command_gets_its_variables_and_its_output_is_escaped(tmp_path, monkeypatch):
    monkeypatch.setenv("QUORATE_CREDENTIALS", "production.toml")
    shell = shell_in(tmp_path, QUORATE_CREDENTIALS=None)
    assert await shell.run(r'printf "\033 ${QUORATE_CREDENTIALS-unset} $QUORATE_RUN"; exit 3', "log", HANG_S) == 3
    assert shell.tail("log") == f"\\u001b unset {tmp_path}"
    assert await shell.run("sleep 600", "log", 0.1) is None
