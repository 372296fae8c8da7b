"""Checks the brokers after a run: equal Raft logs, working lookups by key, and no leaked file descriptors.

A scenario can also limit how often a lagging broker may copy whole log segments to catch up.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

from attrs import frozen

import quorate
from chaos.checkers.verdict import Verdict, Violation
from chaos.live.cluster import Cluster
from chaos.live.faults.fault import Fault
from chaos.live.replication import why_not_caught_up
from quorate.errors import QuorateError
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message_codec import decode_stored_many
from quorate.runtime.env import Files
from quorate.runtime.limits import open_files_of

REPLICAS: Final = "replicas"
KEYS: Final = "key-index"
OPEN_FILES: Final = "open-files"
CATCH_UP: Final = "catch-up"
EXCEPTIONS: Final = "exceptions"
CHUNK_BYTES: Final = 1 << 20
LOOKED_UP_MAX: Final = 200
"""The maximum number of messages to look up by key on each broker."""
OPENED_MAX: Final = 300
"""How many more file descriptors a broker may have open after a run than before. Most are for new queue files."""
FOREVER_MS: Final = 2**62
CATCH_UP_TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.1


@frozen
class Known:
    """A stored message that every broker should be able to find by its unique key."""

    topic: str
    unique_key: str
    physical_offset: int


def open_files(cluster: Cluster) -> dict[str, int]:
    """Return the number of open files and connections of each running broker."""
    nodes = cluster.nodes()
    return {name: open_files_of(pid) for name in cluster.brokers() if (pid := nodes[name].pid) is not None}


async def compare(
    cluster: Cluster, messages: Sequence[Known], opened_before: Mapping[str, int], max_installs: int | None
) -> list[Verdict]:
    """Wait for all brokers to catch up with the leader, and then run the final checks.

    Call this after the workloads have ended and their clients have disconnected.

    - `messages` are stored messages to look up by key.
    - `opened_before` is each broker's number of open files at the start of the run.
    - `max_installs` limits how often each broker may catch up by copying whole log segments.
    """
    behind = await _wait_for_catch_up(cluster)
    if behind is not None:
        return [broken(REPLICAS, f"{CATCH_UP_TIMEOUT_S:g} s after the load, {behind}", {})]
    async with cluster.connect() as client:
        nodes = cluster.nodes()
        addresses = {name: nodes[name].listen for name in cluster.remaining_brokers()}
        try:
            statuses = {name: await client.admin.raft.describe(address) for name, address in addresses.items()}
            # A periodic entry may have been committed meanwhile, which a broker reports before it has written it.
            if (behind := await _wait_for_catch_up(cluster)) is not None:
                return [broken(REPLICAS, f"after the load, {behind}", {})]
            return [
                await _compare_logs(cluster, statuses),
                await _look_up(client, addresses, messages),
                _count_open(open_files(cluster), opened_before),
                *([] if max_installs is None else [_count_installs(statuses, max_installs)]),
            ]
        except QuorateError as error:
            return [Verdict(REPLICAS, "unknown", f"a broker does not respond: {error}")]


async def _wait_for_catch_up(cluster: Cluster) -> str | None:
    """Wait until all brokers have synced the committed log: with power cuts, only synced writes reach the files."""
    clock = cluster.env.clock
    deadline = clock.monotonic() + CATCH_UP_TIMEOUT_S
    while (reason := await why_not_caught_up(cluster, needs_sync=True)) is not None and clock.monotonic() < deadline:
        await clock.sleep(POLL_S)
    return reason


async def _compare_logs(cluster: Cluster, statuses: Mapping[str, Mapping[str, Any]]) -> Verdict:
    """Check that the brokers' Raft logs are byte for byte equal, over the committed range that all of them store."""
    begin = max(each["log_position"] for each in statuses.values())
    end = min(each["committed_position"] for each in statuses.values())
    digests = {
        name: await cluster.env.run_in_thread(
            digest_of_log, cluster.env.files, f"{cluster.folder(name)}/raft/log", begin, end
        )
        for name in statuses
    }
    numbers = {"bytes": float(end - begin)}
    if len(set(digests.values())) > 1:
        return broken(REPLICAS, f"the logs of {' and '.join(statuses)} differ between {begin} and {end}", numbers)
    if end <= begin:
        return Verdict(REPLICAS, "unknown", "the logs have no part in common", numbers)
    return Verdict(REPLICAS, "valid", f"{len(statuses)} logs are equal over {end - begin:,} bytes", numbers)


def digest_of_log(files: Files, folder: str, begin: int, end: int) -> str:
    """Hash the bytes of the Raft log in `folder`, from byte position `begin` to `end`."""
    digest = blake2b()
    names = sorted(name for name in files.listdir(folder) if name.isdigit())
    for name, following in zip(names, [*map(int, names[1:]), end], strict=True):
        base = int(name)
        at, last = max(base, begin), min(following, end)
        if at >= last:
            continue
        file = files.open(f"{folder}/{name}")
        try:
            while at < last:
                data = file.pread(min(CHUNK_BYTES, last - at), at - base)
                if not data:
                    break  # the rest of a closed file was never written
                digest.update(data)
                at += len(data)
        finally:
            file.close()
    return digest.hexdigest()


async def _look_up(client: quorate.Client, addresses: Mapping[str, str], messages: Sequence[Known]) -> Verdict:
    """Take a sample of `messages`, and check that every broker can find each one by its unique key."""
    some = messages[:: len(messages) // LOOKED_UP_MAX + 1]
    numbers = {"looked_up": float(len(some) * len(addresses))}
    for name, address in addresses.items():
        for message in some:
            wanted = {"topic": message.topic, "key": message.unique_key, "maxNum": 64}
            wanted |= {"beginTimestamp": 0, "endTimestamp": FOREVER_MS, "_UNIQUE_KEY_QUERY": True}
            response = await client.admin.call(
                address,
                RequestCode.QUERY_MESSAGE,
                wanted,
                accept=(ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND),
            )
            found = decode_stored_many(response.body) if response.code == ResponseCode.SUCCESS else []
            if message.physical_offset not in [each.physical_offset for each in found]:
                place = f"at {message.physical_offset} of the log"
                return broken(KEYS, f"{name} does not find {message.unique_key} of {message.topic}, {place}", numbers)
    if not some:
        return Verdict(KEYS, "unknown", "no message could be looked up", numbers)
    return Verdict(KEYS, "valid", f"each broker finds {len(some)} messages by their keys", numbers)


def _count_open(now: Mapping[str, int], before: Mapping[str, int]) -> Verdict:
    """Check that no broker has leaked file descriptors.

    `now` and `before` map each broker to its number of open descriptors at the end and at the start of the run.
    """
    numbers = {name: float(count) for name, count in now.items()}
    kept = {name: count - before.get(name, count) for name, count in now.items()}
    name = max(kept, key=lambda name: kept[name], default=None)
    if name is None:
        return Verdict(OPEN_FILES, "unknown", "no broker runs", numbers)
    if kept[name] > OPENED_MAX:
        sentence = f"{name} has {now[name]} files and connections open; when the run began it had {before[name]}"
        return broken(OPEN_FILES, sentence, numbers)
    return Verdict(OPEN_FILES, "valid", f"no broker has more than {max(now.values())} files open", numbers)


def _count_installs(statuses: Mapping[str, Mapping[str, Any]], allowed: int) -> Verdict:
    """Check that no broker had to catch up by copying whole log segments more than `allowed` times."""
    numbers = {name: float(each["counters"]["installs"]) for name, each in statuses.items()}
    name = max(numbers, key=lambda name: numbers[name])
    if numbers[name] > allowed:
        sentence = f"{name} installed segments {numbers[name]:g} times, and the scenario allows {allowed}"
        return broken(CATCH_UP, sentence, numbers)
    if allowed and not numbers[name]:
        return Verdict(CATCH_UP, "unknown", "no broker was far enough behind to install segments", numbers)
    return Verdict(CATCH_UP, "valid", f"the most installs on one broker were {numbers[name]:g}", numbers)


def check_exceptions(files: Files, report: str, faults: Iterable[type[Fault]]) -> Verdict:
    """Check that no node has contained an exception, other than those that the injected `faults` raise.

    `report` is the file in which the nodes list them.
    """
    causes = {OSError if fault.disks is not None else fault.causes for fault in faults}
    lines = files.read_bytes(report).decode(errors="replace").splitlines() if files.exists(report) else []
    for line in lines:
        if not any(f": {cause.__name__}: " in line for cause in causes if cause is not None):
            return broken(EXCEPTIONS, f"a node contained an exception, which its log shows: {line}", {})
    return Verdict(EXCEPTIONS, "valid", "no node contained an unexpected exception")


def broken(checker: str, sentence: str, numbers: Mapping[str, float]) -> Verdict:
    return Verdict(checker, "broken", sentence, numbers, (Violation(sentence, ()),))
