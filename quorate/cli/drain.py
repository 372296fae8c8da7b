"""`quorate raft drain`: move producers off a Raft group, and report when the group can be removed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import click
from attrs import asdict, frozen

import quorate
from quorate._admin.drain import ABANDONABLE, QUIET_MS, DrainAdmin, DrainReport
from quorate.cli.connect import check_reachable, connected, fail_if_incomplete, unregistered_groups
from quorate.cli.exits import CHECK_FAILED, GAVE_UP_WAITING, USAGE, Failure, print_json, print_result
from quorate.cli.output import number, table
from quorate.cli.target import Target, remote_command
from quorate.cli.times import local_time
from quorate.cluster.hints import command
from quorate.runtime.env import Clock

POLL_S: Final = 2.0
NAMED_MAX: Final = 10


@frozen(kw_only=True)
class _Options:
    group: str
    is_preview: bool
    is_undo: bool
    accepts_reordering: bool
    abandoned: tuple[str, ...]
    wait_s: float
    as_json: bool


@click.command()
@click.argument("group")
@click.option("--preview", "is_preview", is_flag=True, help="Only show what the Raft group holds.")
@click.option("--undo", "is_undo", is_flag=True, help="End the drain, so that the Raft group takes sends again.")
@click.option(
    "--accept-reordering",
    "accepts_reordering",
    is_flag=True,
    help="Proceed, although the order keys of ordered topics will select other queues.",
)
@click.option(
    "--abandon",
    "abandoned",
    type=click.Choice(["dead-letters", "unread"]),
    multiple=True,
    help="Let the Raft group go although it holds dead letters, or messages that no consumer group reads.",
)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=600.0,
    show_default=True,
    help="Seconds to wait until the Raft group can be removed.",
)
@remote_command
async def drain(target: Target, **given: Any) -> None:
    """Move producers off the Raft group GROUP, and wait until it can be removed.

    No send fails meanwhile. Consumers, delayed messages, retries and transactions continue until they are finished. The
    command deletes nothing, and exits with 0 only once the Raft group can go and is closed to clients. If it is
    interrupted, the drain continues: repeat the command to resume waiting.
    """
    options = _Options(**given)
    if options.is_preview and options.is_undo:
        raise click.UsageError("--preview changes nothing and --undo ends the drain: pass only one of them")

    group = options.group
    async with connected(target) as mq:
        await _check_registered(mq, options, target)
        admin = DrainAdmin(mq)
        report = await admin.report(group)
        if options.is_undo:
            await _undo(admin, report, options)
            return
        if not (options.is_preview or report.status.released):
            report = await _drain(admin, mq.clock, report, options)
        obstacle = _obstacle(report, options)
        if obstacle is None and not options.is_preview:
            await admin.release(group, report)
    if options.as_json:
        print_json(_document(report, options, can_remove=obstacle is None))
    else:
        _print_remaining(report)
    if obstacle is not None and not options.is_preview:
        raise obstacle
    if not options.as_json:
        step = "repeat the command without --preview, then stop its nodes" if options.is_preview else "stop its nodes"
        click.echo(f"{group} can be removed: {step}" if obstacle is None else obstacle.message)


@click.command()
@click.argument("group")
@remote_command
async def forget(group: str, target: Target, as_json: bool) -> None:
    """Stop waiting for the Raft group GROUP, which was removed without a finished drain.

    Until then, work queues keep their finished tasks, and consumer groups cannot be deleted.
    """
    async with connected(target) as mq:
        await DrainAdmin(mq).forget(group)
    print_result({"group": group}, f"no running Raft group waits for {group}", as_json)


async def _check_registered(mq: quorate.Client, options: _Options, target: Target) -> None:
    """Raise Failure if the Raft group is unknown, or if one that the result depends on is down."""
    await check_reachable(mq, target)
    down = await unregistered_groups(mq, target)
    names = sorted((await mq.admin.cluster()).broker_addr_table)
    if options.group not in (*names, *down):
        raise Failure(f'no Raft group "{options.group}" is registered; there are {", ".join(names)}', USAGE)
    fail_if_incomplete({name: why for name, why in down.items() if name == options.group or not options.is_undo})


async def _drain(admin: DrainAdmin, clock: Clock, report: DrainReport, options: _Options) -> DrainReport:
    """Start or resume the drain, and return its last report. The Raft group is closed if that shows no obstacle."""
    group = options.group
    if not report.status.draining:
        report = await _start(admin, options)
    elif report.status.closed_ms:  # an earlier command was interrupted, and consumers may have work left
        await admin.set_draining(group, True)
    report = await _wait(admin, clock, report, options)
    if _obstacle(report, options) is None:
        report = await admin.close(group)  # it may have stored a message since the last report
        if _obstacle(report, options) is not None and report.status.draining:
            await admin.set_draining(group, True)
    return report


async def _start(admin: DrainAdmin, options: _Options) -> DrainReport:
    """Start the drain. Raises Failure, and leaves the Raft group as it was, if producers would fail or lose order."""
    group = options.group
    report = await admin.change(group, True, may_reorder=options.accepts_reordering)
    if not report.status.draining and (refusal := _placement_problem(report, group) or _order_problem(report, options)):
        raise refusal
    if not options.as_json:
        click.echo(f"{group} is draining; `{command('raft', 'drain', group, '--undo')}` ends that", err=True)
    return report


async def _undo(admin: DrainAdmin, report: DrainReport, options: _Options) -> None:
    was_draining = report.status.draining
    report = await admin.change(options.group, False, may_reorder=options.accepts_reordering)
    if report.status.draining and (refusal := _order_problem(report, options)):
        raise refusal
    text = f"{options.group} {'takes sends again' if was_draining else 'is not draining'}"
    print_result({"group": options.group, "draining": False}, text, options.as_json)


async def _wait(admin: DrainAdmin, clock: Clock, report: DrainReport, options: _Options) -> DrainReport:
    """Poll until more waiting cannot help or the time is up, and return the last report."""
    deadline = clock.monotonic() + options.wait_s
    while report.status.draining and not report.is_finished and clock.monotonic() < deadline:
        if not options.as_json:
            click.echo(f"{options.group}: {_progress(report)}", err=True)
        await clock.sleep(min(POLL_S, deadline - clock.monotonic()))
        report = await admin.report(options.group)
    return report


def _obstacle(report: DrainReport, options: _Options) -> Failure | None:
    """Return the reason why the Raft group cannot be removed now, or None if it can."""
    group = options.group
    if report.status.released:
        return None
    misplaced = _placement_problem(report, group)
    if misplaced is not None:
        return misplaced
    if not report.status.draining:
        start = f"{group} is not draining; `{command('raft', 'drain', group)}` starts that"
        return _order_problem(report, options) or Failure(start, CHECK_FAILED)
    if not report.is_finished:
        text = f"{group} cannot be removed yet: {_progress(report)}. It keeps draining; repeat the command to wait"
        return Failure(text, GAVE_UP_WAITING)
    kinds = sorted({each.kind for each in report.remaining}.difference(options.abandoned))
    if kinds:
        flags = " ".join(f"--abandon {kind}" for kind in dict.fromkeys([*options.abandoned, *kinds]))
        return Failure(
            f"{group} still holds messages that would be lost with it ({', '.join(kinds)}). Consume them, or resend "
            f"dead letters with `quorate dlq resend`; then repeat the command with {flags} to give up what is left",
            CHECK_FAILED,
        )
    return None


def _placement_problem(report: DrainReport, group: str) -> Failure | None:
    """Return a failure if some producers would have no other Raft group to send to."""
    if not report.successors:
        return Failure(f"{group} is the last Raft group that takes sends; add another one first", CHECK_FAILED)
    if report.only_here:
        extend = command("topic", "create", report.only_here[0], "--group", report.successors[0])
        return Failure(
            f"{group} is the last Raft group of {_topics(report.only_here)}; first delete each topic or add it to "
            f"another Raft group, as in `{extend}`",
            CHECK_FAILED,
            topics=report.only_here,
        )
    if report.pinned:
        return Failure(
            f"the order configuration of {_topics(report.pinned)} makes producers send to {group}; first remove the "
            "Raft group from it with `mqadmin updateOrderConf`",
            CHECK_FAILED,
            topics=report.pinned,
        )
    return None


def _order_problem(report: DrainReport, options: _Options) -> Failure | None:
    """Return a failure if a change of the writable queues could reorder messages, and the user has not accepted it."""
    if options.accepts_reordering or not report.ordered:
        return None
    return Failure(
        f"the order keys of {_topics(report.ordered)} would select other queues, so newer messages could overtake "
        "older ones; pause their producers until their consumers have caught up, and pass --accept-reordering",
        USAGE,
        topics=report.ordered,
    )


def _topics(names: Sequence[str]) -> str:
    more = f" and {number(len(names) - NAMED_MAX)} more" if len(names) > NAMED_MAX else ""
    return f"topic{'s' if len(names) > 1 else ''} {', '.join(names[:NAMED_MAX])}{more}"


def _progress(report: DrainReport) -> str:
    """Describe in one line what the drain is waiting for."""
    totals: dict[str, int] = {}
    for each in report.remaining:
        if each.kind not in ABANDONABLE:
            totals[each.kind] = totals.get(each.kind, 0) + (each.messages or 0)
    parts = [f"{kind} {number(count)}" for kind, count in totals.items()]
    if report.status.quiet_ms < QUIET_MS:
        parts.append(f"no message stored for {report.status.quiet_ms // 1000} s ({QUIET_MS // 1000} s are required)")
    return ", ".join(parts)


def _print_remaining(report: DrainReport) -> None:
    rows = [
        (each.kind, each.topic or "-", each.consumer_group or "-", number(each.messages)) for each in report.remaining
    ]
    click.echo(table(("remaining", "topic", "consumer group", "messages"), rows) if rows else "no unfinished messages")
    if report.status.last_due_ms is not None:
        click.echo(f"the last scheduled message is due at {local_time(report.status.last_due_ms)}")


def _document(report: DrainReport, options: _Options, *, can_remove: bool) -> dict[str, Any]:
    return {
        "group": options.group,
        "draining": report.status.draining,
        "can_remove": can_remove,
        "quiet_ms": report.status.quiet_ms,
        "remaining": [asdict(each) for each in report.remaining],
        "last_due_ms": report.status.last_due_ms,
        "only_here": report.only_here,
        "pinned": report.pinned,
        "ordered": report.ordered,
    }
