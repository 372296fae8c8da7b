"""The verdicts on a user's application, from the brokers' view of its groups and from the output of its commands."""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence
from itertools import islice, zip_longest
from typing import ClassVar, Final

from attrs import frozen

from chaos.checkers.verdict import Checker, Verdict, Violation
from chaos.history import Event, GroupSeen
from chaos.report.timeline import ProgramLog
from quorate import DeadLetter, GroupLag
from quorate.runtime.escaping import printable

SHOWN_CHARACTERS: Final = 200
SHOWN_LINES: Final = 30
COMPARED_LINES: Final = 200
NOT_RUN: Final = (126, 127)
"""The shell's exit codes for a command that it cannot execute or find."""


@frozen
class Unfinished:
    """The reason why an application does not count as drained."""

    sentence: str
    is_failure: bool = False
    """Whether the application is to blame. Otherwise the run is inconclusive."""


def unfinished_in(groups: Sequence[str], rows: Sequence[GroupLag]) -> Unfinished | None:
    """Return why one of `groups` has not finished its messages according to `rows`, or None if all have."""
    for row in rows:
        if row.expired:
            return Unfinished(f"{row.expired:,} messages expired before group {row.group} finished them", True)
        if row.lag:
            age = "" if row.age_ms is None else f", the oldest for {row.age_ms / 1000:.0f} s"
            members = f"{row.members or 'no'} member{'' if row.members == 1 else 's'}"
            return Unfinished(f"group {row.group} has {members}, and {row.lag:,} of its messages wait{age}", True)
    known = {row.group for row in rows if row.lag is not None and row.topics}
    for group in (group for group in groups if group not in known):
        return Unfinished(f"the brokers do not know the progress of group {group}, which may broadcast")
    return None


def idle_in(rows: Sequence[GroupLag], then: Mapping[str, int], now: Mapping[str, int]) -> Unfinished | None:
    """Return why nothing shows a recovery, given each topic's number of messages at the end of the faults and now."""
    grown = {topic for topic, count in now.items() if count > then.get(topic, 0)}
    if not grown:
        return Unfinished("no program sent a message: the load hangs, or has ended; it must send until it is stopped")
    for row in (row for row in rows if grown.isdisjoint(row.topics)):
        return Unfinished(f"no message was sent to the topics of group {row.group}, so nothing shows that it recovered")
    return None


def finished(unfinished: Unfinished | None, stored: int, retries: int) -> Verdict:
    """Judge whether the application has sent and finished messages after the faults."""
    numbers: dict[str, float] = {"stored": stored, "retries": retries}
    if unfinished is not None:
        sentence = f"after the faults, {unfinished.sentence}"
        if unfinished.is_failure:
            return Verdict("finished", "broken", sentence, numbers, (Violation(sentence, ()),))
        return Verdict("finished", "unknown", sentence, numbers)
    sentence = f"all {stored:,} messages are finished or dead, after {retries:,} retr{'y' if retries == 1 else 'ies'}"
    return Verdict("finished", "valid", f"{sentence}; repeats after a kill are not counted", numbers)


class Recovery(Checker):
    """Checks that no message of the application's groups waits for longer than `age_max_s`, if that is given.

    The wait of a retry or a delayed message begins when it is due.
    """

    name: ClassVar[str] = "recovery"

    def __init__(self, age_max_s: float | None) -> None:
        super().__init__()
        self._age_max_s = age_max_s
        self._oldest: GroupSeen | None = None

    def feed(self, event: Event) -> None:
        if type(event) is GroupSeen and (self._oldest is None or event.age_s > self._oldest.age_s):
            self._oldest = event

    def finish(self) -> Verdict:
        if (oldest := self._oldest) is None:
            return self.verdict("", {}, has_evidence=False)
        wait = f"{oldest.age_s:.1f} s, in group {oldest.by}"
        sentence = f"the longest wait of a message, not counting delays and back-off, was {wait}"
        if self._age_max_s is not None and oldest.age_s > self._age_max_s:
            self.fail(f"{sentence}, and the scenario allows {self._age_max_s:g} s", oldest)
        return self.verdict(sentence, {"longest_wait_s": oldest.age_s}, has_evidence=True)


def dead_letters(count: int, allowed: int, letters: Sequence[DeadLetter]) -> Verdict:
    """Judge the number of dead letters. `letters` are the first of them."""
    numbers = {"dead_letters": count}
    errors = [": ".join(filter(None, (each.error_type, each.error_text))) or "no exception" for each in letters]
    sentence = f"{count:,} dead letter{'' if count == 1 else 's'}, and the scenario allows {allowed:,}"
    sentence += f"; the first has {_short(errors[0])}" if errors else ""
    if count <= allowed:
        return Verdict("dead-letters", "valid", sentence, numbers)
    lines = [
        f"{each.group}, {each.message_id}: {error}; body {each.body[:SHOWN_CHARACTERS].decode(errors='replace')}"
        for each, error in zip(letters, errors, strict=True)
    ]
    return Verdict("dead-letters", "broken", sentence, numbers, (Violation(sentence, (), _detail(lines)),))


def command_problem(key: str, code: int | None, output: str) -> str:
    """Describe the failure of the scenario's command `key`. `code` is None if it timed out."""
    ended = "did not end within the application's timeout" if code is None else f"exited with code {code}"
    return f"the {key} command {ended}{_last_line(output)}"


def checked(code: int | None, output: str) -> Verdict:
    """Judge the result of the user's `check` command."""
    if code == 0:
        return Verdict("check", "valid", f"the check command passed{_last_line(output)}")
    sentence = command_problem("check", code, output)
    if code is None or code in NOT_RUN:
        return Verdict("check", "unknown", sentence)
    detail = _detail(output.split("\n")[-SHOWN_LINES:]) if "\n" in output else ""
    return Verdict("check", "broken", sentence, {}, (Violation(sentence, (), detail),))


def idempotent(
    before: bytes,
    after: bytes,
    replayed: int,
    failed: int = 0,
    *,
    initial: bytes | None = None,
    omitted: Sequence[tuple[str, str]] = (),
) -> Verdict:
    """Compare the application's state before and after it has handled `replayed` messages a second time.

    `failed` of them became dead letters only then. `initial` is the state before the load, if it could be read.
    `omitted` has the group and the topic of messages that could not be replayed.
    """
    numbers, replay = {"replayed": replayed}, f"a replay of {replayed:,} messages"
    old, new = before.splitlines(), after.splitlines()
    first = next((at for at, pair in enumerate(zip_longest(old, new)) if pair[0] != pair[1]), None)
    if first is None:
        if failed > 0:
            sentence = f"in {replay}, {failed:,} that had succeeded before became dead letters"
            return Verdict("idempotent", "broken", sentence, numbers, (Violation(sentence, ()),))
        for group, topic in omitted:
            sentence = f"topic {topic} could not be replayed to group {group}; for a work queue, use `check`"
            return Verdict("idempotent", "unknown", sentence, numbers)
        if not before.strip():
            return Verdict("idempotent", "unknown", "the state command printed nothing", numbers)
        if before == initial:
            sentence = "the state is the same as before the load: no handler ran, or `state` omits what handlers change"
            return Verdict("idempotent", "unknown", sentence, numbers)
        return Verdict("idempotent", "valid", f"{replay} left the state of {len(old):,} lines unchanged", numbers)
    parts = [[line.decode(errors="replace") for line in each[first : first + COMPARED_LINES]] for each in (old, new)]
    # In a long line, such as a JSON document, show the part that differs.
    pairs = zip_longest(*(part[0] if part else "" for part in parts))
    column = next((at for at, pair in enumerate(pairs) if pair[0] != pair[1]), 0)
    skipped = column - SHOWN_CHARACTERS // 4 if column >= SHOWN_CHARACTERS else 0
    was, now = (f'"{"..." if skipped else ""}{_short(part[0][skipped:])}"' if part else "absent" for part in parts)
    sentence = f"{replay} changed the state: line {first + 1} was {was}, and is now {now}"
    changes = list(islice(difflib.unified_diff(parts[0], parts[1], n=0), 2, None))
    lines = [f"--- before the replay: {len(old):,} lines", f"+++ after the replay: {len(new):,} lines"]
    lines += [line for line in changes if not line.startswith("@@")]
    return Verdict("idempotent", "broken", sentence, numbers, (Violation(sentence, (), _detail(lines)),))


def programs_ran(logs: Sequence[ProgramLog], failing: ProgramLog | None) -> Verdict:
    """Report the exits that no fault has caused. `failing` is a program that could not start."""
    numbers = {log.name: float(log.exits) for log in logs}
    if failing is not None:
        sentence = f"{failing.name} exited {failing.exits} times soon after its start{_last_line(failing.tail)}"
        return Verdict("programs", "unknown", sentence, numbers)
    exits = ", ".join(f"{log.name}: {log.exits}" for log in logs if log.exits)
    sentence = (
        f"programs exited by themselves, and were restarted ({exits})" if exits else "no program exited by itself"
    )
    return Verdict("programs", "valid", sentence, numbers)


def _short(text: str) -> str:
    return printable(text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}...")


def _last_line(output: str) -> str:
    line = output.rpartition("\n")[2].strip()
    return f": {_short(line)}" if line else ""


def _detail(lines: Sequence[str]) -> str:
    return "\n".join([*map(_short, lines[:SHOWN_LINES]), *(["..."] if len(lines) > SHOWN_LINES else [])])
