"""Shows what a group address and several endpoints give Java and Go while a broker is frozen or a name server is down.

With `-s`, each test prints what the clients saw. The gRPC reference quotes these results.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from attrs import evolve

from quorate.runtime.system.ports import take_ports
from tests.support.cluster.harness import BROKERS, cluster, wait_for
from tests.support.env import HANG_S
from tests.support.interop.grpc_drivers import GO, JAVA
from tests.support.interop.grpc_features import open_session
from tests.support.interop.grpc_streams import Stream, longest_gap, make_leader, wait_for_progress
from tests.support.interop.target import Target
from tests.support.trees import ROOT

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

OUTAGE_S = 40
"""Longer than the interval at which clients refresh their routes."""
LAST_S = 8
SEND_EVERY_S = 0.05
FIRST = "n0"


@contextmanager
def balanced_cluster(folder):
    """Run a cluster whose group address is HAProxy with the shipped configuration."""
    if shutil.which("haproxy") is None:
        pytest.skip("this machine lacks haproxy")
    with take_ports() as base:
        address = f"127.0.0.1:{base + 1}"
        config = f'[[namesrv]]\nlisten = "127.0.0.1:{base}"\n[[group]]\naddress = "{address}"\n'
        text = (ROOT / "deploy/haproxy/haproxy.cfg").read_text()
        for number, name in enumerate(BROKERS, 1):
            listen, peer, metrics = (base + 10 * number + offset for offset in (0, 4, 5))
            config += f'[[group.node]]\nname = "{name}"\nlisten = "127.0.0.1:{listen}"\n'
            config += f'peer = "127.0.0.1:{peer}"\nmetrics = "127.0.0.1:{metrics}"\n'
            text = text.replace(f"10.0.0.{number}:10911", f"127.0.0.1:{listen} port {metrics}")
        text = re.sub(r"(?m)^ *bind \S*:(\d+)", lambda bind: f"    bind {address}" * (bind[1] == "10911"), text)
        assert not re.search(r"10\.0\.0\.\d:", text)
        (folder / "haproxy.cfg").write_text(text)
        with subprocess.Popen(["haproxy", "-q", "-db", "-f", folder / "haproxy.cfg"]) as haproxy:
            try:
                with cluster(folder / "data", "--no-restart", config=config, keeps_ports=True) as running:
                    yield running
            finally:
                haproxy.kill()


@contextmanager
def traffic(running, folder, kinds):
    """Yield a running `Stream` with a push consumer for each name in `kinds`: (client, topic type, endpoint)."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(kinds)) as pool, ExitStack() as stack:
        sessions = {
            one: stack.enter_context(open_session(Target(running.namesrv, 1), one, folder)) for one in (JAVA, GO)
        }
        streams = {
            name: Stream(evolve(sessions[client], word=name, endpoint=endpoint), kind, "push")
            for name, (client, kind, endpoint) in kinds.items()
        }
        stack.callback(stop.set)
        for stream in streams.values():
            pool.submit(stream.send, stop, SEND_EVERY_S)
        wait_for_progress(streams.values())
        yield streams


def observe(streams):
    """Wait for `OUTAGE_S`. Return the names of the streams that still send, and of those that still receive."""
    began = time.monotonic()
    time.sleep(OUTAGE_S)
    now, results = time.monotonic(), {}
    for name, stream in streams.items():
        sent, received = list(stream.acknowledged), [message["at"] for message in list(stream.delivered)]
        results[name] = {
            "errors": len(stream.errors),
            "send_gap_s": longest_gap([*sent, now], began),
            "receive_gap_s": longest_gap([*received, now], began),
            "sends": sum(at > now - LAST_S for at in sent),
            "receives": sum(at > now - LAST_S for at in received),
        }
    print(json.dumps(results))
    return tuple({name for name, result in results.items() if result[key] > LAST_S} for key in ("sends", "receives"))


def catch_up(streams):
    """Wait until every stream sends again, and has delivered all that it had sent before."""
    began, seconds = time.monotonic(), {}
    counts = {name: len(stream.acknowledged) + 1 for name, stream in streams.items()}

    def is_done():
        for name, stream in streams.items():
            if name not in seconds and stream.is_complete(counts[name]):
                times = [began, *(one["at"] for one in list(stream.delivered) if one["at"] > began), time.monotonic()]
                seconds[name] = {"after_s": round(times[-1] - began, 1), "longest_gap_s": longest_gap(times, began)}
        return len(seconds) == len(streams)

    try:
        wait_for(is_done, 2 * HANG_S, "every message", 0.5)
    finally:
        print(json.dumps({"caught_up": seconds}))


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("has_address", [True, False], ids=["group_address", "members"])
def test_the_clients_broker_is_frozen(tmp_path, has_address, role):
    with balanced_cluster(tmp_path) if has_address else cluster(tmp_path / "data", "--no-restart") as running:
        make_leader(running, FIRST)  # the balancer prefers the leader, and without it each client chooses at random
        kinds = {
            f"{client.partition('-')[0]}_{kind.lower()}": (client, kind, running.namesrv)
            for client, kind in ((JAVA, "NORMAL"), (JAVA, "FIFO"), (GO, "NORMAL"), (GO, "FIFO"), (GO, "MIXED"))
        }
        with traffic(running, tmp_path, kinds) as streams:
            if role == "follower":
                make_leader(running, "n1")
            running.signal(FIRST, signal.SIGSTOP)
            try:
                sending, receiving = observe(streams)
            finally:
                running.signal(FIRST, signal.SIGCONT)
            catch_up(streams)
    # Without a group address, the outcome depends on the member that each client has chosen. So it does for Go's
    # producer on a topic that accepts transactions, which gets the members' addresses in any case.
    assert not has_address or sending & receiving >= set(kinds) - {"go_mixed"}


def test_the_only_name_server_is_down(tmp_path):
    with cluster(tmp_path / "data", "--no-restart") as running:
        make_leader(running, "n1")  # Go moves to the next address, a follower that has never looked up the route
        several = ";".join([running.namesrv, *("{}:{}".format(*running.address(name)) for name in BROKERS)])
        kinds = {
            "java": (JAVA, "NORMAL", running.namesrv),
            "go": (GO, "NORMAL", running.namesrv),
            "go_several": (GO, "NORMAL", several),
        }
        with traffic(running, tmp_path, kinds) as streams:
            running.stop("ns0")
            sending, receiving = observe(streams)
            running.restart("ns0")
            catch_up(streams)
    assert (sending, receiving) == (set(kinds), {"java", "go_several"})
