"""Tests that the servers of a compared system are scheduled together, and end with the benchmark."""

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.harness import kernel
from benchmarks.harness.session import Session
from benchmarks.systems import UnequalScheduling, scheduler_groups

SERVER = ["sleep", "infinity"]


def test_the_servers_of_a_session_have_one_scheduler_group_and_end_with_it(tmp_path: Path) -> None:
    with closing(Session()) as first, closing(Session()) as second:
        a, b, c = (session.launch(SERVER, tmp_path / "log") for session in (first, first, second))
        kernel.signal_all([c], signal.SIGSTOP)
        assert len(set(scheduler_groups({"first": [a, b], "second": [c], "client": [os.getpid()]}).values())) == 3
        with pytest.raises(UnequalScheduling):
            scheduler_groups({"split": [a, c]})
        with pytest.raises(UnequalScheduling):
            scheduler_groups({"servers": [a], "client": [b]})
    assert not any(map(kernel.alive, (a, b, c)))


def test_an_interruption_waits_for_the_end_of_an_uninterrupted_block() -> None:
    steps = []

    @kernel.uninterrupted()
    def start() -> None:
        signal.raise_signal(signal.SIGINT)
        steps.append("finished")

    with pytest.raises(KeyboardInterrupt):
        start()
    assert steps == ["finished"]
