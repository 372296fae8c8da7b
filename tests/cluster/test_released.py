"""A cluster of a released version was killed; this version takes it over, on real processes (tests/formats/v2)."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

import quorate
from quorate.cluster.config import default_text
from quorate.remoting.codes import RequestCode
from quorate.remoting.fastjson import loads
from quorate.runtime.real import real_env
from tests.support.cluster.harness import BROKERS, cluster
from tests.support.cluster.leadership import leads
from tests.support.cluster.printed_json import printed_fields
from tests.support.cluster.workload import Receipts, producing, same_logs
from tests.support.formats import unpack
from tests.support.holdings import holdings, lost
from tests.support.released import missing, promises_of
from tests.support.trees import TESTS

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(200)]

FORMATS = TESTS / "formats" / "v2"
NAMESRV = '[[namesrv]]\nname = "ns0"\nlisten = "127.0.0.1:9876"\n'
SETTINGS = {"shop": {"region": "north", "text": "ü;="}, "ORDER_TOPIC_CONFIG": {"orders": "broker-a:4"}}


def three_name_servers() -> str:
    """As it was configured: the log's files have their size from there."""
    text = default_text().replace('flush = "async"', 'flush = "async"\nsegment_bytes = 5242880')
    assert text.count(NAMESRV) == 1
    more = [
        f'[[namesrv]]\nname = "ns{number}"\nlisten = "127.0.0.1:{9876 + number}"\npeer = "127.0.0.1:{9886 + number}"\n'
        for number in range(3)
    ]
    return text.replace(NAMESRV, "\n".join(more))


async def test_released_data_is_complete_under_every_leader_and_sends_continue(tmp_path: Path) -> None:
    data = tmp_path / "data"
    unpack(FORMATS / "cluster-killed.tar.xz", data)
    recorded = json.loads((FORMATS / "cluster-killed.json").read_text())
    receipts = Receipts()
    with cluster(data, config=three_name_servers()) as running:
        async with quorate.connect(running.namesrv) as client:
            for address in running.namesrv.split(";"):
                for namespace, settings in SETTINGS.items():
                    ext = {"namespace": namespace}
                    answer = await client.admin.call(address, RequestCode.GET_KVLIST_BY_NAMESPACE, ext)
                    assert loads(answer.body)["table"] == settings
            await client.admin.create_topic("ledger", queues=4)
            async with producing(client, "ledger", receipts, producers=2):
                for name in BROKERS:
                    now = await holdings(client.remoting, await leads(client, running, name))
                    assert lost(recorded, now) == []
                    await receipts.wait_more(20)
            assert receipts.failures == []
            seen: set[bytes] = set()
            with trio.fail_after(20):
                async with client.subscribe("orders", group="fresh", start="first") as inbox:
                    async for message in inbox:
                        seen.add(message.body)
                        if {b"order %d" % number for number in range(120)} <= seen:
                            break
        await same_logs(real_env(), running)


@pytest.mark.smoke
def test_commands_keep_their_json_fields_and_exit_codes(tmp_path: Path) -> None:
    """The commands of the last release include those of the one before."""
    now = printed_fields(tmp_path, [command for command in promises_of("v8")["json"] if command != "up"])
    for release in ("v4", "v5", "v6", "v7", "v8"):
        assert missing(promises_of(release)["json"], now) == []
