"""Measures the web console on a large cluster: `uv run --frozen python -m benchmarks.console [--seconds 3]`.

The program builds one default cluster with 10,000 topics that hold messages, and 1,000 consumer groups that lag. It
times the first and repeated loads of every page. It then measures the brokers' CPU usage with each live page open, with
no browser, and with no console. It exits with 1 if a goal is missed. It needs Linux and `ss` (iproute2).
"""

from __future__ import annotations

import argparse
import contextlib
import html
import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection

from attrs import asdict, frozen

from benchmarks.harness import generator, kernel, wire
from benchmarks.harness.clusters import QuorateCluster
from benchmarks.many_topics import QUEUES, create_topics
from quorate.console.page import url
from quorate.console.pages import all_areas
from quorate.console.raft_monitor import WATCHED_S
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RequestCode

LOAD_GOAL_MS = 1_000
CPU_GOAL_PERCENT = 2.0
REPEATS = 3
BASELINE_S = 10.0
"""Brokers sample their statistics every 10 s, so this interval includes a whole cycle of their idle work."""
LONG_S = 20.0
"""A live page that seems to miss the goal is measured again for this long. A short interval overstates the cost of a
page that repeats a large query only rarely."""
OWN_TOPICS = 2
"""Each consumer group reads this many topics of its own, and one that all groups share."""
DEAD_LETTER_GROUPS = 100
KEY = "order-1"


@frozen
class Load:
    """The HTTP status of a page, and the milliseconds of its first load and of its slowest repeated one."""

    status: int
    first_ms: int
    repeated_ms: int


@frozen
class Usage:
    """The resources used in an interval. CPU usage is in percent of one core."""

    brokers_cpu: float
    """The sum over all three brokers."""
    namesrv_cpu: float
    console_cpu: float
    packets_to_brokers: int
    """The number of TCP segments with data that the console sent to brokers. Every request is in one."""


class Console:
    """The console process of a running cluster."""

    def __init__(self, cluster: QuorateCluster) -> None:
        recorded = json.loads((cluster.data / "console.json").read_text())
        self._address = recorded["url"].removeprefix("http://").rstrip("/")
        self.get("/static/favicon.svg")  # waits until the process has started
        owners = re.findall(r"pid=(\d+)", _sockets("-l", "src", self._address))
        self.pid = next(int(pid) for pid in owners if int(pid) != recorded["supervisor"])
        self._brokers = cluster.brokers
        self._namesrvs = [node.pid for node in cluster.nodes if node.kind == "namesrv"]

    def get(self, address: str) -> tuple[int, str]:
        """Load a page, following redirects, and return its status and text."""
        with contextlib.closing(HTTPConnection(self._address, timeout=30)) as connection:
            connection.request("GET", address)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        return self.get(response.headers["location"]) if response.status == 303 else (response.status, text)

    def watch(self, stream: str, seconds: float) -> None:
        """Read an event stream for `seconds`, as a browser does. Raises RuntimeError unless it delivers the page."""
        deadline, events = time.monotonic() + seconds, set()
        with contextlib.closing(HTTPConnection(self._address, timeout=seconds)) as connection:
            connection.request("GET", stream)
            source, response = connection.sock, connection.getresponse()
            with contextlib.suppress(TimeoutError):
                while (left := deadline - time.monotonic()) > 0:
                    source.settimeout(left)
                    if (line := response.readline()).startswith(b"event:"):
                        events.add(line.split()[1])
        if events != {b"page"}:
            raise RuntimeError(f"{stream} sent the events {sorted(events)}")

    def usage(self, wait: Callable[[], None]) -> Usage:
        """Measure the processes while `wait` runs."""
        groups = [node.pid for node in self._brokers], self._namesrvs, [self.pid]
        sent, began, before = self._packets(), time.monotonic(), [*map(kernel.cpu_seconds, groups)]
        wait()
        seconds, after = time.monotonic() - began, [*map(kernel.cpu_seconds, groups)]
        brokers, namesrv, own = (round(100 * (b - a) / seconds, 2) for a, b in zip(before, after, strict=True))
        return Usage(brokers, namesrv, own, sum(count - sent.get(key, 0) for key, count in self._packets().items()))

    def _packets(self) -> dict[str, int]:
        """Return the number of data segments sent on each of the console's connections to brokers."""
        counts = {}
        for broker in self._brokers:
            for line in _sockets("-i", "dst", broker.address).splitlines():
                if f"pid={self.pid}," in line and (found := re.search(r"data_segs_out:(\d+)", line)):
                    counts[line.split()[3]] = int(found[1])
        return counts


def _sockets(*arguments: str) -> str:
    return subprocess.run(["ss", "-tnpHO", *arguments], capture_output=True, text=True, check=True).stdout


def send(connection: wire.Connection, topic: str, properties: str) -> str:
    """Send one message, and return the id that the broker gave it."""
    fields = wire.send_fields(topic, 0, properties, QuorateCluster.broker_name)
    response = connection.request(RequestCode.SEND_MESSAGE_V2, fields, b'{"order": 1}')
    if response.code != wire.SUCCESS:
        raise wire.Rejected(f"sending to {topic}", response)
    return response.ext["msgId"]


def populate(cluster: QuorateCluster, topics: list[str], groups: list[str]) -> str:
    """Create the topics, messages, groups, offsets, dead letters and delayed messages. Return one message's id."""
    leader = cluster.wait_until_healthy().address
    create_topics(leader, topics + [DLQ_TOPIC_PREFIX + group for group in groups[:DEAD_LETTER_GROUPS]])
    seconds = 4.0
    rate = 3 * QUEUES * len(topics) / seconds
    generator.run_sends(leader, "", queues=QUEUES, size=100, seconds=seconds, topics=topics, rate=rate)

    def create_groups(part: int, parts: int) -> None:
        with wire.Connection(leader, 30.0) as connection:
            for number in range(part, len(groups), parts):
                wire.create_group(connection, groups[number])
                own = [topics[(1 + number * OWN_TOPICS + each) % len(topics)] for each in range(OWN_TOPICS)]
                for topic in (topics[0], *own):
                    for queue_id in range(QUEUES):
                        wire.commit_offset(connection, groups[number], topic, queue_id, 1)
                if number < DEAD_LETTER_GROUPS:
                    send(connection, DLQ_TOPIC_PREFIX + groups[number], f"RETRY_TOPIC\x01{topics[0]}\x02")
                send(connection, own[0], "DELAY\x0118\x02")

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(partial(create_groups, parts=16), range(16)))
    with wire.Connection(leader) as connection:
        return send(connection, topics[0], f"KEYS\x01{KEY}\x02{wire.send_properties('A' * 32)}")


def addresses(topic: str, group: str, message_id: str, node: str) -> Iterator[str]:
    """Yield the URL of every page of the console, and of its most expensive variants."""
    variants: dict[str, list[dict[str, object]]] = {
        "/topics": [{}, {"sort": "rate"}, {"q": "9", "page": 20}],
        "/topic": [{"name": topic}, {"name": topic, "tab": "tail"}],
        "/group": [{"name": group}],
        "/group/reset": [{"name": group, "topic": topic}],
        "/messages": [{}, {"q": KEY}, {"q": topic}],
        "/message": [{"id": message_id}],
        "/dead-letters": [{}, {"group": group}],
        "/pending": [{}, {"tab": "transactions"}],
        "/node": [{"name": node}],
        # These show one user and one chaos run. This cluster has neither, and they read no topic or group.
        "/access/user": [],
        "/chaos/run": [],
    }
    for area in all_areas():
        for path, page in area.pages.items():
            if page.template:
                yield from (url(path, **parameters) for parameters in variants.get(path, [{}]))


def time_loads(console: Console, address: str) -> tuple[Load, str | None]:
    """Load a page several times. Return the result, and the URL of the page's event stream if it has one."""
    taken = []
    for _ in range(1 + REPEATS):
        began = time.perf_counter()
        status, text = console.get(address)
        taken.append(round((time.perf_counter() - began) * 1e3))
    stream = re.search(r'data-events="([^"]+)"', text)
    return Load(status, taken[0], max(taken[1:])), html.unescape(stream[1]) if stream else None


def measure(console: Console, pages: list[str], seconds: float) -> tuple[dict[str, Load], dict[str, Usage]]:
    """Return the load time of each page, and the usage with each live page, with no browser and with no console."""
    loads, streams, usages = {}, {}, {}
    for page in pages:
        loads[page], streams[page] = time_loads(console, page)
        print(page, loads[page], file=sys.stderr, flush=True)

    def record(name: str, wait: Callable[[], None]) -> None:
        usages[name] = console.usage(wait)
        print(name, usages[name], file=sys.stderr, flush=True)

    # The home page's polling continues for WATCHED_S after the browser has left, and must not count for other pages.
    time.sleep(WATCHED_S)
    live = {page: stream for page in sorted(pages, key=lambda page: page == "/") if (stream := streams[page])}
    for page, stream in live.items():
        record(page, partial(console.watch, stream, seconds))
    time.sleep(WATCHED_S + 1)
    # A stopped process stands in for no console, so that all figures come from the same brokers.
    kernel.signal_all([console.pid], signal.SIGSTOP)
    try:
        record("no console", partial(time.sleep, BASELINE_S))
    finally:
        kernel.signal_all([console.pid], signal.SIGCONT)
    record("no browser", partial(time.sleep, BASELINE_S))
    for page, stream in live.items():
        if _added_cpu(usages, page) >= CPU_GOAL_PERCENT and seconds < LONG_S:
            record(page, partial(console.watch, stream, LONG_S))
    return loads, usages


def _added_cpu(usages: dict[str, Usage], name: str) -> float:
    """Return the brokers' CPU usage above their idle one. That varies, so the lower of the two idle figures counts."""
    return usages[name].brokers_cpu - min(usages[idle].brokers_cpu for idle in ("no console", "no browser"))


def missed_goals(loads: dict[str, Load], usages: dict[str, Usage]) -> Iterator[str]:
    for page, load in loads.items():
        if load.status != 200 or max(load.first_ms, load.repeated_ms) > LOAD_GOAL_MS:
            yield f"{page}: {load}"
    for name in usages:
        if (added := _added_cpu(usages, name)) >= CPU_GOAL_PERCENT:
            yield f"{name}: costs the brokers {added:.1f} % of a core"
    if usages["no browser"].packets_to_brokers:
        yield "the console sends requests without a browser"


def main() -> None:
    """Run the benchmark and print the result as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--topics", type=int, default=10_000)
    parser.add_argument("--groups", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=3.0, help="how long each live page stays open")
    parser.add_argument("--only", default="", metavar="REGEX", help="measure only the pages whose URL matches")
    options = parser.parse_args()
    topics = [f"topic_{number:06d}" for number in range(options.topics)]
    groups = [f"group_{number:06d}" for number in range(options.groups)]
    with QuorateCluster(options=["--console"]) as cluster:
        cluster.start()
        message_id = populate(cluster, topics, groups)
        wire.wait_until(lambda: wire.query_route(cluster.namesrv, topics[-1]), 60.0, "the routes of all topics")
        pages = addresses(topics[0], groups[0], message_id, cluster.wait_until_healthy().address)
        chosen = [page for page in pages if re.search(options.only, page)]
        loads, usages = measure(Console(cluster), chosen, options.seconds)
    missed = list(missed_goals(loads, usages))
    print(json.dumps({"loads": loads, "usage": usages, "missed": missed}, default=asdict))
    sys.exit(bool(missed))


if __name__ == "__main__":
    main()
