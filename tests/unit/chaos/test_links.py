"""The links between the nodes of a live cluster, as proxies and faults change them."""

from __future__ import annotations

from random import Random
from unittest.mock import create_autospec

import pytest
import trio

from chaos.live.cluster import Cluster, shape_config
from chaos.live.faults.links import Lossy
from chaos.live.links import Links, Shape
from chaos.live.proxies import Proxies
from chaos.live.scenario import Topology
from quorate.cluster.config import Address
from quorate.runtime.env import Stream
from tests.support.env import test_env, wait_until

OUT, BACK = ("n0", "n1"), ("n1", "n0")


class Pair:
    """Both ends of one connection through a proxy."""

    def __init__(self, links: Links, near: Stream, far: Stream) -> None:
        self.links, self.near, self.far = links, near, far


async def expect(stream: Stream, wanted: bytes) -> None:
    """Assert that `wanted` arrives next, in any number of reads."""
    received = b""
    while len(received) < len(wanted) and (data := await stream.receive_some()):
        received += data
    assert received == wanted


@pytest.fixture
async def pair(nursery):
    env = test_env()
    links = Proxies(env, env.rng("links"))
    target = await env.net.listen("127.0.0.1", 0)
    address = await links._open(OUT, Address(*target.address), nursery)
    near = await env.net.dial(*address.pair)
    far = await target.accept()
    yield Pair(links, near, far)
    near.abort()
    far.abort()
    await target.aclose()
    nursery.cancel_scope.cancel()


async def test_bytes_pass_both_ways(pair):
    await pair.near.send_parts([b"there"])
    await expect(pair.far, b"there")
    await pair.far.send_parts([b"back"])
    await expect(pair.near, b"back")


async def test_a_one_way_cut_holds_bytes_back_in_that_direction_only(pair):
    pair.links.shape(OUT, Shape(is_cut=True))
    await pair.near.send_parts([b"late"])
    await wait_until(lambda: pair.links.counts(OUT).held, what="bytes that are held back")
    await pair.far.send_parts([b"back"])
    await expect(pair.near, b"back")
    pair.links.heal(OUT)
    await expect(pair.far, b"late")


async def test_a_black_hole_passes_small_chunks_until_a_large_one_blocks_the_connection(pair):
    pair.links.shape(OUT, Shape(mtu=10))
    await pair.near.send_parts([b"small"])
    await expect(pair.far, b"small")
    await pair.near.send_parts([b"larger than ten"])
    await wait_until(lambda: pair.links.counts(OUT).held, what="bytes that are held back")
    await pair.near.send_parts([b"small"])
    assert pair.links.counts(OUT).passed == len(b"small")
    pair.links.heal(OUT)
    await expect(pair.far, b"larger than tensmall")


async def test_a_close_does_not_cross_a_cut_link(pair):
    pair.links.shape(OUT, Shape(is_cut=True))
    pair.links.shape(BACK, Shape(is_cut=True))
    pair.near.abort()
    with trio.move_on_after(0.2) as waiting:
        await pair.far.receive_some()
    assert waiting.cancelled_caught
    pair.links.heal(OUT)
    with trio.fail_after(5):
        try:
            assert await pair.far.receive_some() == b""
        except trio.BrokenResourceError:
            pass


async def test_a_slow_direction_delays_its_bytes(pair):
    pair.links.shape(OUT, Shape(delay_s=0.15))
    begin = trio.current_time()
    await pair.near.send_parts([b"slow"])
    await expect(pair.far, b"slow")
    assert trio.current_time() - begin >= 0.15 and pair.links.counts(OUT).slowed


async def test_bytes_that_bypass_the_links_are_not_delivered(env, nursery):
    config = await Proxies(env, env.rng("links")).put_between(shape_config(Topology(), 10_000), nursery)
    n0, n1, _ = config.groups[0].nodes
    node = await env.net.listen(*n1.peer_listen.pair)
    past = await env.net.dial(*n1.peer.pair)
    await past.send_parts([b"past"])
    through = await env.net.dial(*n0.dial["n1"].pair)
    await through.send_parts([b"through"])
    arrived = await node.accept()
    await expect(arrived, b"through")
    for stream in (past, through, arrived):
        stream.abort()
    await node.aclose()
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("targets", "directions"), [(["n0"], 6), (["n0", "n1", "n2"], 12)])
def test_every_link_of_a_target_loses_something(targets: list[str], directions: int) -> None:
    cluster = create_autospec(Cluster, instance=True)
    cluster.brokers.return_value = ["n0", "n1", "n2"]
    assert len({*Lossy(cluster, targets, Random(1)).directions()}) == directions
