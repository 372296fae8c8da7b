"""Readers that one task calls: they behave as in tasks of their own, and hold nobody up."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from quorate.runtime import poller
from quorate.runtime.clock import PlainTime
from quorate.runtime.net import TcpNet
from quorate.runtime.poller import notify_closing, postpone_reads, read_while, resume_reads, start_poller
from quorate.runtime.readable import CAN_WATCH
from tests.support.env import HANG_S

LONG_S = 10 * HANG_S
"""The poller stays so long here, so that a test fails if anything has to wait for the end of it."""
both_ways = pytest.mark.parametrize("is_open", [True, False], ids=["poller", "own tasks"])


@pytest.fixture
def pair(monkeypatch):
    """Makes connected sockets."""
    monkeypatch.setattr(poller, "TIME_SLICE_S", LONG_S)
    with ExitStack() as opened:
        yield lambda: [opened.enter_context(each) for each in socket.socketpair()]


def run(test, is_open=True, on_round=lambda: None):
    async def main():
        if is_open:
            assert start_poller(on_round) is CAN_WATCH, "this trio no longer tells what it waits for"
        with trio.fail_after(HANG_S):
            async with trio.open_nursery() as nursery:
                await test(nursery)
                nursery.cancel_scope.cancel()

    trio.run(main, clock=PlainTime())


class Passes(trio.abc.Instrument):
    count = 0

    def after_io_wait(self, timeout):
        self.count += 1


@pytest.mark.parametrize(("is_open", "stay_s"), [(True, LONG_S), (True, 0), (False, LONG_S)])
def test_two_readers_answer_each_other_without_passes_while_it_stays(pair, monkeypatch, is_open, stay_s):
    monkeypatch.setattr(poller, "TIME_SLICE_S", stay_s)
    one, other = pair()
    heard, rounds, passes = [], [], Passes()

    def count_on(end):
        heard.extend(end.recv(1))
        return heard[-1] < 100 and bool(end.send(bytes([heard[-1] + 1])))

    async def test(nursery):
        trio.lowlevel.add_instrument(passes)
        nursery.start_soon(read_while, other.fileno(), lambda: count_on(other))
        other.send(b"\0")
        await read_while(one.fileno(), lambda: count_on(one))

    run(test, is_open, lambda: rounds.append(None))
    assert heard == list(range(101))
    assert passes.count + len(rounds) > 100, "the watchdog sees a busy loop either way"
    assert passes.count < 20 if is_open and stay_s and CAN_WATCH else passes.count > 100


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("awaited", ["timer", "thread", "socket", "event", "its turn"])
def test_no_other_task_is_held_up(pair, awaited, is_busy):
    (ours, theirs), (beside, beside_theirs) = pair(), pair()
    beside.settimeout(HANG_S)
    events = []

    def read():
        if not events[-1].is_set():
            events[-1].set()
            beside_theirs.send(b"x")
        return is_busy or bool(ours.recv(100))

    async def test(nursery):
        nursery.start_soon(read_while, ours.fileno(), read)
        for _ in range(20):  # trio runs the tasks of a pass in any order
            events.append(trio.Event())
            theirs.send(b"x")
            while not events[-1].is_set():
                match awaited:
                    case "timer":
                        await trio.sleep(0.002)
                    case "thread":
                        await trio.to_thread.run_sync(beside.recv, 1, socket.MSG_PEEK)
                    case "socket":
                        await trio.lowlevel.wait_readable(beside)
                    case "event":
                        await events[-1].wait()
                    case _:
                        await trio.lowlevel.checkpoint()
            assert beside.recv(100) == b"x"

    run(test)


@both_ways
@pytest.mark.parametrize("before", ["nothing", "closing", "cancelling"])
@pytest.mark.parametrize("error", [ValueError, trio.ClosedResourceError])
def test_an_error_is_raised_in_the_task_of_its_reader(pair, is_open, before, error):
    ours, theirs = pair()
    scope = trio.CancelScope()

    def read():
        if before == "closing":
            notify_closing(ours.fileno())
        elif before == "cancelling":
            scope.cancel()
        raise error("broken")

    async def test(_nursery):
        theirs.send(b"x")
        with pytest.raises(error, match="broken"), scope:
            await read_while(ours.fileno(), read)
        await read_while(ours.fileno(), lambda: False)

    run(test, is_open)


@both_ways
@pytest.mark.parametrize("end", ["closing", "cancelling"])
def test_nothing_is_read_after_the_end(pair, is_open, end):
    ours, theirs = pair()
    heard = []

    async def test(_nursery):
        async with trio.open_nursery() as reading:
            reading.start_soon(read_while, ours.fileno(), lambda: pytest.fail("read after the end"))
            await wait_all_tasks_blocked()
            theirs.send(b"kept")
            if end == "closing":
                notify_closing(ours.fileno())
            else:
                reading.cancel_scope.cancel()
        await read_while(ours.fileno(), lambda: heard.append(ours.recv(100)))

    run(test, is_open)
    assert heard == [b"kept"]


@both_ways
@pytest.mark.parametrize("ended_by", ["its reader", "another task", "the peer"])
def test_a_stream_that_has_ended_leaves_its_descriptor_to_the_next(is_open, ended_by):
    heard = []

    async def talk(net, listener, word):
        theirs, ours = await net.dial(*listener.address, timeout=HANG_S), await listener.accept()
        taken = trio.Event()

        def take(data):
            heard.append(data)
            taken.set()
            if ended_by == "its reader":
                ours.abort()
            return True

        async with trio.open_nursery() as reading:
            reading.start_soon(ours.receive_while, take, 100)
            theirs.send_nowait([word])
            await taken.wait()
            (theirs if ended_by == "the peer" else ours).abort()
        assert await ours.receive_some() == b""
        ours.abort()
        theirs.abort()

    async def test(_nursery):
        net = TcpNet()
        listener = await net.listen("127.0.0.1", 0)
        await talk(net, listener, b"first")
        await talk(net, listener, b"second")
        await listener.aclose()

    run(test, is_open)
    assert heard == [b"first", b"second"]


@pytest.mark.skipif(not CAN_WATCH, reason="needs the polling task")
@pytest.mark.parametrize("ending", ["time", "resumption", "another task"])
def test_only_readers_that_can_wait_are_postponed(pair, ending):
    (client, patient), (peer, urgent) = pair(), pair()
    heard, finished = [], trio.Event()

    def read_patient():
        heard.append(patient.recv(1))
        return False

    def read_urgent():
        heard.append(urgent.recv(1))
        if len(heard) == 1:
            postpone_reads(LONG_S)
            client.send(b"c")
        if len(heard) < 5:
            peer.send(b"p")
        elif ending == "time":
            postpone_reads(0.001)
        elif ending == "resumption":
            resume_reads()
        else:
            finished.set()
        return True

    async def test(nursery):
        nursery.start_soon(finished.wait)
        nursery.start_soon(read_while, urgent.fileno(), read_urgent)
        nursery.start_soon(start)
        await read_while(patient.fileno(), read_patient, can_wait=True)

    async def start():
        await wait_all_tasks_blocked()
        peer.send(b"p")

    run(test)
    assert heard == [b"p"] * 5 + [b"c"]


@pytest.mark.skipif(not CAN_WATCH, reason="needs the polling task")
@pytest.mark.parametrize("is_renewed", [False, True], ids=["once", "renewed"])
def test_a_busy_peer_does_not_extend_a_postponement(pair, is_renewed):
    (client, patient), (peer, urgent) = pair(), pair()
    heard = []

    def read_patient():
        heard.append(patient.recv(1))
        return False

    def read_urgent():
        heard.append(urgent.recv(1))
        if len(heard) == 1:
            postpone_reads(0.0)
            client.send(b"c")
        if is_renewed:
            postpone_reads(LONG_S)
        if len(heard) < 10:
            peer.send(b"p")
        return len(heard) < 10

    async def test(nursery):
        nursery.start_soon(read_while, urgent.fileno(), read_urgent)
        nursery.start_soon(start)
        await read_while(patient.fileno(), read_patient, can_wait=True)

    async def start():
        await wait_all_tasks_blocked()
        peer.send(b"p")

    run(test)
    assert b"c" in heard[:3]
