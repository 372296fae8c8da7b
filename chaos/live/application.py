"""Runs the user's application during a scenario, and gathers the facts for the verdicts on it.

setup -> programs -> state -> load -> faults -> further messages -> stop the load -> drain -> check
-> state -> replay -> drain -> state
"""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

import msgspec
import trio

import quorate
from chaos.checkers import application as verdicts
from chaos.checkers.application import Recovery, Unfinished
from chaos.checkers.verdict import Verdict
from chaos.history import GroupSeen, History, Judging
from chaos.live.cluster import Cluster
from chaos.live.programs import ProgramCopy, Shell
from chaos.live.scenario import Scenario
from chaos.live.stored import messages_in
from chaos.live.workloads import WORKLOADS
from chaos.report.timeline import ProgramLog
from quorate._admin.search import MessageSearch, group_of_copies
from quorate.cluster.credentials import cluster_credentials, credential_variables
from quorate.errors import QuorateError
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.message import own_properties
from quorate.remoting.names import is_system
from quorate.runtime.env import Clock

POLL_S: Final = 0.5
HEAD_START_S: Final = 10.0
"""The longest time for which the load waits for the consumers. They may need its first message to create a topic."""
QUIET_S: Final = 2.0
"""An application has drained if it has no unfinished message, and has sent none for this long."""
CHECK_AGAIN_S: Final = 2.0
CHECK_STALL_S: Final = 10.0
"""A failing check is repeated until its output has not changed for this long."""
PAGE_SIZE: Final = 100
LETTERS_SHOWN: Final = 10
STATE_BYTES_MAX: Final = 64 << 20


class _Inconclusive(Exception):
    """A step of the run has proved nothing. The message says why."""


def _variables(cluster: Cluster) -> dict[str, str | None]:
    """Return the variables that lead a program to `cluster`. None removes one that may lead to another cluster."""
    return {
        **dict.fromkeys(("QUORATE_NAMESRV", "NAMESRV_ADDR"), cluster.namesrv),
        **dict.fromkeys(("QUORATE_DATA", "QUORATE_CONFIG")),
        **credential_variables(cluster_credentials(cluster.env.files, cluster.config)),
        "PYTHONUNBUFFERED": "1",  # a kill must not take the end of a log with it
    }


async def patient_check(check: Callable[[], Awaitable[Verdict]], clock: Clock, seconds: float) -> Verdict:
    """Repeat a failing `check` for up to `seconds`, because a handler may still work on what it has acknowledged."""
    changed_at = began = clock.monotonic()
    last = None
    while True:
        started_at = clock.monotonic()
        if (verdict := await check()) != last:
            last, changed_at = verdict, started_at
        if verdict.outcome != "broken" or started_at - changed_at >= CHECK_STALL_S or started_at - began >= seconds:
            return verdict
        await clock.sleep(CHECK_AGAIN_S)


class Application:
    """The programs and consumer groups of a scenario with an `[application]` section."""

    def __init__(
        self,
        cluster: Cluster,
        client: quorate.Client,
        scenario: Scenario,
        history: History,
        directory: str,
        folder: str,
    ) -> None:
        """`client` is an administrator's. Commands run in `directory`, and `folder` receives the run's files."""
        assert scenario.application is not None
        self._line, self._expect = scenario.application, scenario.expect
        self._groups = scenario.application.groups
        self._env, self._clock = cluster.env, cluster.env.clock
        self._client, self._admin = client, client.admin
        self._prefix = cluster.prefix
        self._workload_topics = {
            cluster.prefix + topic for kind in scenario.workload.kinds for topic in WORKLOADS[kind][0].topics
        }
        self._history = history
        self._shell = Shell(cluster.env, directory, folder, _variables(cluster))
        self.copies = [
            ProgramCopy(line, number, self._shell, history)
            for line in scenario.programs
            for number in range(line.copies)
        ]
        self.doubt: str | None = None
        """The reason why the application did not start, or could not be judged."""
        self._recovery = Recovery(None if self._expect.age_max is None else self._expect.age_max.longest)
        self._is_replaying = False
        self._initial_state: bytes | None = None
        self._counts_after_faults: dict[str, int] | None = None
        """The number of messages in each topic once the last fault was over."""
        cluster.programs = {copy.name: copy for copy in self.copies}

    def logs(self) -> list[ProgramLog]:
        return [copy.log() for copy in self.copies]

    async def start(self, nursery: trio.Nursery, warm_s: float) -> bool:
        """Start the programs in `nursery`, and let them work for `warm_s`. Return False if they do not get that far."""
        self._env.files.make_dirs(f"{self._shell.folder}/logs")
        if not any(copy.line.load for copy in self.copies):
            self._announce("no program has `load = true`, so none is stopped; the run needs the sends to end")
        try:
            if self._line.setup is not None:
                await self._run("setup", self._line.setup)
            for copy in (copy for copy in self.copies if not copy.line.load):
                nursery.start_soon(copy.run)
            with self._clock.move_on_after(HEAD_START_S):
                await self._wait_until_started(self._missing_member)
            if (missing := await self._missing_member()) is not None:
                self._announce(f"waiting up to {self._line.timeout}, because {missing}")
            if self._line.state is not None:
                with suppress(_Inconclusive):  # the programs may create their tables only for the first message
                    self._initial_state = await self._read_state(self._line.state, "state-initial")
            for copy in (copy for copy in self.copies if copy.line.load):
                nursery.start_soon(copy.run)
            await self._wait_until_started(self._missing_member)
            await self._wait_until_started(self._missing_message)
            nursery.start_soon(self._watch)
            await self._clock.sleep(warm_s)
        except (_Inconclusive, QuorateError) as reason:
            self.doubt = f"the application did not start: {reason}"
        return self.doubt is None

    async def _wait_until_started(self, missing: Callable[[], Awaitable[str | None]]) -> None:
        deadline = self._clock.monotonic() + self._line.timeout.longest
        while (reason := await missing()) is not None:
            if (ran := self._programs_ran()).outcome != "valid":
                raise _Inconclusive(ran.sentence)
            if self._clock.monotonic() > deadline:
                raise _Inconclusive(f"after {self._line.timeout}, {reason}")
            await self._clock.sleep(POLL_S)

    async def _missing_member(self) -> str | None:
        joined = {row.group for row in await self._lags() if row.members}
        for group in (group for group in self._groups if group not in joined):
            others = [
                row.group for row in await self._admin.group_lags() if row.members and self._is_own_group(row.group)
            ]
            return f"group {group} has no member" + (f"; these groups have one: {', '.join(others)}" if others else "")
        return None

    async def _missing_message(self) -> str | None:
        return None if await self._stored(await self._lags()) else "no program has sent a message to its topics"

    def _is_own_group(self, name: str) -> bool:
        return not name.startswith(self._prefix) and not is_system(name)

    async def _lags(self) -> list[quorate.GroupLag]:
        return await self._admin.group_lags(self._groups, with_ages=True) if self._groups else []

    async def _all_topics(self) -> list[str]:
        return [
            each for each in await self._admin.topics() if each not in self._workload_topics and not is_system(each)
        ]

    async def _topics(self, rows: Sequence[quorate.GroupLag]) -> list[str]:
        """Return the topics of the groups in `rows`, or those of the whole application if it has no groups."""
        return [
            each for each in await self._all_topics() if not self._groups or any(each in row.topics for row in rows)
        ]

    async def _stored(self, rows: Sequence[quorate.GroupLag]) -> int:
        return await self._count(await self._topics(rows))

    async def _count(self, topics: Iterable[str]) -> int:
        tables = [(await self._admin.topic_stats(topic)).offset_table for topic in topics]
        return sum(queue.max_offset for table in tables for queue in table.values())

    async def _watch(self) -> None:
        """Record the lag of the groups until cancelled. A replay's messages are old, so their age does not count."""
        while True:
            with suppress(QuorateError), self._clock.move_on_after(2 * POLL_S):  # a fault may hide the leader
                for row in await self._lags():
                    if row.lag is not None:
                        age_s = 0.0 if self._is_replaying else (row.age_ms or 0) / 1000
                        self._history.add(seen := GroupSeen(self._history.now(), row.group, row.lag, age_s))
                        self._recovery.feed(seen)
            await self._clock.sleep(POLL_S)

    def _programs_ran(self) -> Verdict:
        return verdicts.programs_ran(self.logs(), next((each.log() for each in self.copies if each.cannot_start), None))

    async def judge(self, settle_s: float) -> list[Verdict]:
        """Stop the load, and return the verdicts. Each wait for the application may take `settle_s`."""
        load = [copy for copy in self.copies if copy.line.load]
        self._announce("the faults are over, and the load runs on until further messages are stored")
        await self._wait_for_messages(load, settle_s)
        self._announce("the load stops, and the application finishes its messages")
        for copy in load:
            copy.signal(signal.SIGTERM)
        for copy in load:
            await copy.wait_until_ended()
        found: list[Verdict] = []
        try:
            unfinished = await self._drain(settle_s)
            rows = await self._lags()
            stored = await self._stored(rows)
            retries = await self._count([each for each in await self._admin.topics() if self._is_retry(each)])
            found.append(verdicts.finished(unfinished or await self._idle(rows), stored, retries))
            if self._groups:
                found += [self._recovery.finish(), await self._dead_letters(rows)]
            if unfinished is None and self._line.check is not None:  # before the replay, which may repair a loss
                found.append(await patient_check(partial(self._check, self._line.check), self._clock, settle_s))
            if unfinished is None and self._line.state is not None:
                found.append(await self._replay(self._line.state, settle_s))
        except QuorateError as error:
            self.doubt = f"the application could not be judged: {error}"
        return [self._programs_ran(), *found]

    async def _wait_for_messages(self, load: Sequence[ProgramCopy], seconds: float) -> None:
        """Wait until every group has a message from after the faults. Only that shows that the programs recovered."""
        with self._clock.move_on_after(seconds):
            while True:
                await self._clock.sleep(POLL_S)  # first, so that a send that a fault has held back does not count
                with suppress(QuorateError):  # there may be no leader yet
                    if self._counts_after_faults is None:
                        self._counts_after_faults = await self._counts()
                    if await self._idle(await self._lags()) is None or (load and all(c.has_finished for c in load)):
                        return

    async def _counts(self) -> dict[str, int]:
        return {topic: await self._count([topic]) for topic in await self._all_topics()}

    async def _idle(self, rows: Sequence[quorate.GroupLag]) -> Unfinished | None:
        now = await self._counts()
        return verdicts.idle_in(rows, now if self._counts_after_faults is None else self._counts_after_faults, now)

    def _announce(self, text: str) -> None:
        self._history.add(Judging(self._history.now(), "application", text))

    def _is_retry(self, topic: str) -> bool:
        return topic.startswith(RETRY_TOPIC_PREFIX) and group_of_copies(topic) in self._groups

    async def _drain(self, seconds: float) -> Unfinished | None:
        """Wait up to `seconds` until the application has drained. Return the reason if it has not."""
        deadline = self._clock.monotonic() + seconds
        last_stored, changed_at, was_finished = -1, 0.0, False
        while True:
            try:
                rows = await self._lags()
                topics = await self._topics(rows)
                unfinished = verdicts.unfinished_in(self._groups, rows) or await self._pending(topics)
                stored = await self._count(topics)
            except QuorateError as error:
                unfinished, stored = Unfinished(f"the brokers do not respond: {error}"), -1
            now = self._clock.monotonic()
            if stored != last_stored:
                last_stored, changed_at = stored, now
            # One poll may miss a message that moves from the pending retries to the lag, so two must agree.
            if unfinished is None and was_finished and now - changed_at >= QUIET_S:
                return None
            was_finished = unfinished is None
            if now > deadline:
                still_sends = Unfinished("programs still send messages; mark those that cause them with `load = true`")
                return still_sends if now - changed_at < QUIET_S else unfinished
            await self._clock.sleep(POLL_S)

    async def _pending(self, topics: Sequence[str]) -> Unfinished | None:
        """Look for the application's retries, delayed messages and open transactions, which the lag omits."""
        search = MessageSearch(self._admin, None)
        for kind, transactions in (("a retry or a delayed message is not due", False), ("a transaction is open", True)):
            after = None
            while True:
                page = await search.pending(transactions=transactions, limit=PAGE_SIZE, after=after)
                for _, each in page.messages:
                    if not each.is_cancelled and (each.topic in topics or self._is_retry(each.topic)):
                        return Unfinished(f"{kind} in topic {each.topic}; raise `settle` in [phases]")
                if (after := page.after) is None:
                    break
        return None

    async def _dead_letters(self, rows: Sequence[quorate.GroupLag]) -> Verdict:
        letters: list[quorate.DeadLetter] = []
        for row in (row for row in rows if row.dead_letters):
            letters += await self._admin.dead_letters(row.group, max_messages=LETTERS_SHOWN)
        count = sum(row.dead_letters or 0 for row in rows)
        return verdicts.dead_letters(count, self._expect.max_dead_letters or 0, letters)

    async def _dead_ids(self) -> set[tuple[str, str]]:
        """Return the group and the message id of each dead letter."""
        found: set[tuple[str, str]] = set()
        for row in (row for row in await self._lags() if row.dead_letters):
            after = None
            while page := await self._admin.dead_letters(row.group, max_messages=PAGE_SIZE, after=after):
                found.update((row.group, each.message_id) for each in page)
                after = page[-1]
        return found

    async def _check(self, command: str) -> Verdict:
        for name in ("stored.jsonl", "check.log"):  # drop what an earlier attempt has written
            self._env.files.write_atomic(f"{self._shell.folder}/{name}", b"")
        await self._write_stored()
        code = await self._shell.run(command, "check.log", self._line.timeout.longest)
        return verdicts.checked(code, self._shell.tail("check.log"))

    async def _write_stored(self) -> None:
        """Write the messages of all the application's topics to stored.jsonl, for the user's `check`."""
        reader, end = self._client.pull_consumer(self._prefix + "readers"), 0
        with closing(self._env.files.open(f"{self._shell.folder}/stored.jsonl", create=True)) as file:
            for topic in await self._all_topics():
                async for message in messages_in(reader, topic):
                    fields = {"topic": topic, "queue": message.queue_id, "offset": message.queue_offset}
                    fields |= {"message_id": message.message_id, "tag": message.tags, "keys": message.keys.split()}
                    fields |= {"properties": own_properties(message.properties)}
                    line = msgspec.json.encode(
                        {**fields, "body": bytes(message.body).decode(errors="backslashreplace")}
                    )
                    file.pwrite(line + b"\n", end)
                    end += len(line) + 1

    async def _run(self, key: str, command: str) -> None:
        code = await self._shell.run(command, f"{key}.log", self._line.timeout.longest)
        if code != 0:
            raise _Inconclusive(verdicts.command_problem(key, code, self._shell.tail(f"{key}.log")))

    async def _read_state(self, command: str, name: str) -> bytes:
        """Run the `state` command, and return its output, which the file `name`.txt keeps."""
        self._env.files.write_atomic(f"{self._shell.folder}/state.log", b"")  # an earlier error would mislead
        await self._run("state", f'exec >"$QUORATE_RUN/{name}.txt"; {command}')
        with closing(self._env.files.open(f"{self._shell.folder}/{name}.txt", create=True)) as file:
            if file.size() > STATE_BYTES_MAX:
                raise _Inconclusive(f"the state command printed more than {STATE_BYTES_MAX >> 20} MiB")
            return file.pread(file.size(), 0)

    async def _state(self, command: str, name: str, seconds: float) -> bytes:
        """Read the state until it is the same twice, and return it."""
        deadline, last = self._clock.monotonic() + seconds, None
        while True:
            state = await self._read_state(command, name)
            if state == last:
                return state
            if last is not None and self._clock.monotonic() > deadline:
                raise _Inconclusive("the state changes without a replay; leave out what depends on the time")
            last = state
            await self._clock.sleep(2 * POLL_S)

    async def _replay(self, command: str, seconds: float) -> Verdict:
        try:
            before, dead_before = await self._state(command, "state-before", seconds), await self._dead_ids()
            self._announce("the application's groups get all their messages again, so their logs may show a reset")
            self._is_replaying = True
            replayed, omitted = 0, []
            for row in await self._lags():
                for topic in await self._topics([row]):
                    resets = await self._admin.reset_offsets(row.group, topic, "earliest")
                    replayed += (repeated := sum(each.repeated for each in resets))
                    if not repeated and await self._count([topic]):
                        omitted.append((row.group, topic))
            if (unfinished := await self._drain(seconds)) is not None:
                raise _Inconclusive(f"after the replay, {unfinished.sentence}")
            failed = len(await self._dead_ids() - dead_before)
            after = await self._state(command, "state-after", seconds)
            return verdicts.idempotent(before, after, replayed, failed, initial=self._initial_state, omitted=omitted)
        except _Inconclusive as reason:
            return Verdict("idempotent", "unknown", str(reason))
