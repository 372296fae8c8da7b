"""Keeps a stock Java producer and push consumer busy during a procedure, and checks that nothing is lost."""

from __future__ import annotations

import os
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from attrs import define, field

from tests.support.cluster.harness import wait_for
from tests.support.interop.programs import java_command
from tests.support.interop.secured import java_tls

WITHIN_S = 180
"""Detects a hang. A stock client may need several of its 30 s periods to notice a change."""


@define
class _Application:
    """One Java process, and what it has reported."""

    process: subprocess.Popen[str]
    reader: threading.Thread = field(init=False)
    sent: set[str] = field(factory=set)
    received: set[str] = field(factory=set)
    failures: list[str] = field(factory=list)
    obstacle: str = ""
    """The latest reason why the application has not reached the cluster yet."""

    def __attrs_post_init__(self) -> None:
        self.reader = threading.Thread(target=self._read)
        self.reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                event, _, detail = line.rstrip("\n").partition(" ")
                if event in ("sent", "received"):
                    getattr(self, event).add(detail)
                elif event == "failed":
                    self.failures.append(f"{time.strftime('%T', time.gmtime())} {detail}")
                elif event == "waiting":
                    self.obstacle = detail

    def stop(self) -> None:
        """Let the send in flight finish, and the consumer commit its offsets."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        try:
            self.process.wait(WITHIN_S)
        finally:
            self.process.kill()
            self.reader.join()


@define
class Load:
    """Sends about 20 messages a second to `topic`, with the client's default timeouts and retries, and consumes them.

    Use it as a context manager. `prefix` is a command that runs Java elsewhere, such as in a network namespace. It must
    pass on stdin, stdout and the environment. The clients' logs go to `folder`.
    """

    folder: Path
    namesrv: str
    prefix: Sequence[str] = ()
    topic: str = "orders"
    group: str = "billing"
    version: str = "5.3.3"
    name: str = "run"
    """The beginning of every body. Two loads on one topic need different names."""
    java_options: Sequence[str] = ()
    _applications: list[_Application] = field(factory=list)
    _readers: list[_Application] = field(factory=list)
    _environment: Mapping[str, str] = field(factory=dict)

    def __enter__(self) -> Load:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def sent(self) -> set[str]:
        """The bodies of the acknowledged messages."""
        return set().union(*(each.sent for each in self._applications))

    @property
    def received(self) -> set[str]:
        return set().union(*(each.received for each in self._applications))

    @property
    def failures(self) -> list[str]:
        """The time (UTC) and error of each failed send."""
        return [failure for each in self._applications for failure in each.failures]

    def start(self, *, keys: str | None = None, ca: str | Path | None = None) -> None:
        """Start the application, and wait for its first message. A running one is then stopped, as in a redeployment.

        `keys` is ACCESS_KEY:SECRET_KEY. With `ca`, the clients use TLS and trust only that file.
        """
        self._environment = {**({} if ca is None else java_tls(ca)), **({"INTEROP_PRODUCER": keys} if keys else {})}
        former = list(self._applications)
        started = self._spawn(self.group, f"{self.name}{len(former)}")
        self._applications.append(started)
        self._wait(started, lambda: started.sent, "the first message")
        for each in former:
            each.stop()

    def stop(self) -> None:
        for each in (*self._applications, *self._readers):
            each.stop()

    def keep_going(self, count: int = 40) -> None:
        """Wait until `count` more messages have been acknowledged, and all up to then have been consumed."""
        running = self._applications[-1]
        goal = len(running.sent) + count
        self._wait(running, lambda: len(running.sent) >= goal, f"{count} more messages")
        sent = self.sent
        self._wait(running, lambda: sent <= self.received, "the delivery of every acknowledged message")

    def check(self) -> None:
        """Check that messages flow, that none is lost, and that no send has failed so far."""
        self.keep_going()
        assert not self.failures, self.failures

    def check_stored(self, expected: Collection[str] | None = None) -> set[str]:
        """Check that a new consumer group receives `expected`, by default all messages so far. Return what it received.

        It connects as the application last did. Its name begins with `group`, so grant Sub on that prefix.
        """
        wanted = set(self.sent if expected is None else expected)
        assert wanted
        reader = self._spawn(f"{self.group}-check{len(self._readers)}")
        self._readers.append(reader)
        self._wait(reader, lambda: wanted <= reader.received, "every message in a new consumer group")
        reader.stop()
        return reader.received

    def _spawn(self, group: str, *name: str) -> _Application:
        java, *arguments = java_command(self.version, "Application", self.folder)
        command = [*self.prefix, java, *self.java_options, *arguments, self.namesrv, self.topic, group, *name]
        self.folder.mkdir(parents=True, exist_ok=True)
        with (self.folder / "java.err").open("ab") as errors:
            environment, pipe = {**os.environ, **self._environment}, subprocess.PIPE
            return _Application(
                subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, text=True, env=environment)
            )

    def _wait(self, application: _Application, condition: Callable[[], object], what: str) -> None:
        try:
            wait_for(lambda: condition() or application.process.poll() is not None, WITHIN_S, what, 0.2)
            assert condition(), f"{what}: Java has exited: {(self.folder / 'java.err').read_text()[-2000:]}"
        except AssertionError as error:
            error.add_note(f"{len(self.sent)} sent, {len(self.sent - self.received)} of them not received")
            error.add_note(f"last failures: {self.failures[-3:]} {application.obstacle}")
            raise
