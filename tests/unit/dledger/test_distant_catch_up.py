"""Fetching segments fills a long link, and builds no long queue ahead of the heartbeats on a slow one."""

from __future__ import annotations

import pytest
import trio
from attrs import evolve

from dledger.recovery.fetch import FetchResponse
from dledger.recovery.install import Installer
from dledger.store.base import BaseRecord
from dledger.store.incoming import IncomingLog, encode_manifest
from dledger.store.manifest import Manifest, SegmentInfo
from dledger.transport.wire import FetchKind, FetchStatus
from quorate.runtime.logs import get_logger
from tests.support.env import run_inline, test_env

MIB = 1 << 20
SEGMENT = 128 * MIB
MANIFEST = Manifest(BaseRecord(0, 0, 0, 0), SEGMENT, (SegmentInfo(0, 1, 9, SEGMENT - 77, 0),))


class DistantPeer:
    """A `FetchClient` whose responses pass through one queue of a limited rate."""

    bytes_received = 0

    def __init__(self, round_trip_s, bytes_per_second):
        self._round_trip_s, self._bytes_per_second = round_trip_s, bytes_per_second
        self._free_at = self._in_flight = self.queued_s_max = 0

    def sources(self):
        return ["n0"]

    def release_lease(self, peer, position):
        assert not self._in_flight

    async def ask(self, peer, kind, first=0, last=0, number=0):
        if kind is FetchKind.CHECKPOINT:
            return FetchResponse(FetchStatus.ABSENT)
        if kind is FetchKind.MANIFEST:
            return FetchResponse(FetchStatus.OK, encode_manifest(MANIFEST))
        self._in_flight += 1
        assert self._in_flight <= 4 and number <= MIB, "the limits of 0.5.0"
        now = trio.current_time()
        self._free_at = max(self._free_at, now) + number / self._bytes_per_second
        self.queued_s_max = max(self.queued_s_max, self._free_at - now)
        await trio.sleep_until(self._free_at + self._round_trip_s)
        self._in_flight -= 1
        return FetchResponse(FetchStatus.OK, bytes(number))


@pytest.mark.parametrize(
    ("round_trip_s", "bytes_per_second"), [(0.04, 50e6), (0.001, 50e6), (0.04, 10e6), (0.2, 5e6), (0.04, 1e6)]
)
async def test_a_transfer_fills_the_link_with_a_short_queue(
    tmp_path, monkeypatch, autojump_clock, round_trip_s, bytes_per_second
):
    stored = []
    monkeypatch.setattr(IncomingLog, "put", lambda _, base, offset, data, crc: stored.append((offset, len(data))))
    env, peer = evolve(test_env(tmp_path), run_in_thread=run_inline), DistantPeer(round_trip_s, bytes_per_second)
    started = trio.current_time()
    assert await Installer(env, str(tmp_path), SEGMENT, peer, get_logger("test")).pull(lambda: 9, lambda: True)
    assert sorted(stored) == [(offset, min(MIB, SEGMENT - 77 - offset)) for offset in range(0, SEGMENT, MIB)]
    assert SEGMENT / (trio.current_time() - started) > 0.85 * bytes_per_second
    assert peer.queued_s_max < 0.3, "two heartbeat intervals"
