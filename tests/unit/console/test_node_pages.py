"""The console's pages about nodes and clients."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import trio

import quorate
from broker.remoting.client_list import GROUPS_NAMED
from quorate._admin.raft import RaftAdmin
from quorate.admin import Admin
from quorate.remoting.bodies import ConsumerData, HeartbeatData, ProducerData, encode_body
from quorate.remoting.codes import RequestCode
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import Web, console_of

HOSTILE = "<script>alert(1)</script>"


async def register(mq: quorate.Client, address: str, client_id: str, groups: list[str], producers: list[str]) -> None:
    heartbeat = HeartbeatData(
        client_id=client_id,
        consumer_data_set=[ConsumerData(group_name=name) for name in groups],
        producer_data_set=[ProducerData(group_name=name) for name in producers],
    )
    await mq.admin.call(address, RequestCode.HEART_BEAT, body=encode_body(heartbeat))


@pytest.mark.chaos  # it elects a leader among three whole nodes
async def test_settings_come_from_the_nodes_and_a_silent_node_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with secured_cluster(tmp_path, 3) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        await web.log_in("admin", "admin-secret")
        await mq.admin.call(cluster.address("n1"), RequestCode.UPDATE_BROKER_CONFIG, body=b"clientBytesPerSecond=77")
        page = await web.get("/node?name=broker-a/n1&q=client_bytes")
        assert "77 Set at run time The default is 0. broker-a/n0 has 0. broker-a/n2 has 0." in page.text
        assert "election_timeout" not in page.text
        assert "scanNotActiveBrokerInterval 5000" in (await web.get(f"/node?name={namesrv}")).text
        for name in ("broker-a/n1", namesrv):
            assert "a secret that" not in str(await web.json(f"/node?name={name}"))
        assert (await web.get("/node?name=n9")).status == 404
        assert "access enforce" in (await web.get("/nodes")).text

        gone, paused = sorted({"n0", "n1", "n2"} - {await cluster.leader()})
        call = Admin.call

        async def call_unless_paused(admin: Admin, address: str, *arguments: Any, **options: Any) -> Any:
            if address == cluster.address(paused):
                await trio.sleep_forever()
            return await call(admin, address, *arguments, **options)

        monkeypatch.setattr(Admin, "call", call_unless_paused)
        await cluster.kill(gone)
        for url in ("/nodes", f"/node?name=broker-a/{paused}", "/clients", "/access", "/audit"):
            await trio.sleep(2.5)
            began = trio.current_time()
            page = await web.get(url)
            assert trio.current_time() - began < 1 and page.status == 200
            assert f"No response from broker-a/{gone}, broker-a/{paused}." in page.text


async def test_clients_are_paged_by_the_broker(tmp_path: Path) -> None:
    names = [f"host-{number:02}" for number in range(60)]
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        for name in names:
            await register(mq, cluster.address("n0"), name, [], [f"shop-{name}"])
        first = await web.json("/clients")
        second = await web.json(f"/clients?after={first['next_after']}")
        assert [row["client"]["client_id"] for row in first["clients"] + second["clients"]] == names
        assert second["next_after"] is None


async def test_clients_are_filtered_also_by_groups_that_their_rows_omit(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        assert "No client is connected" in (await web.get("/clients")).text
        await register(mq, cluster.address("n0"), "other", [], ["shop"])
        await register(mq, cluster.address("n0"), "host", [], [f"many-{number}" for number in range(600)])
        (row,) = (await web.json("/clients?q=MANY-599"))["clients"]
        assert len(row["client"]["producer_groups"]) == GROUPS_NAMED and row["client"]["has_more_groups"]


async def test_a_client_id_is_shown_as_text(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        await register(mq, cluster.address("n0"), HOSTILE, ["billing"], [])
        page = await web.get("/clients")
        assert HOSTILE in page.text and HOSTILE not in page.html and "Consumes as billing" in page.text


async def test_the_clients_of_an_old_broker_are_shown_as_unknown(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.admin.RequestCode", type("Older", (), {"LIST_CLIENTS": 99_999}))
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        assert "The clients of broker-a/n0 are unknown" in (await web.get("/clients")).text


async def test_a_broker_of_the_previous_release_shows_what_it_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    describe = RaftAdmin.describe

    async def describe_as_before(admin: RaftAdmin, address: str) -> dict[str, Any]:
        report = await describe(admin, address)
        return {key: report[key] for key in report.keys() - {"settings", "changed_properties", "draining"}}

    monkeypatch.setattr(RaftAdmin, "describe", describe_as_before)
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        assert "only one node" in (await web.get("/nodes")).text
        assert "reports only RocketMQ properties" in (await web.get("/node?name=broker-a/n0")).text
        assert "brokerName broker-a" in (await web.get("/node?name=broker-a/n0&tab=properties")).text


async def test_the_node_page_shows_delays_and_what_is_unknown(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await trio.sleep(5)
        assert re.search(r"event loop [\d.]+ ms, network unknown", (await web.get("/node?name=broker-a/n0")).text)


async def test_only_an_administrator_sees_the_users_of_clients(tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        await register(mq, cluster.address("n0"), "host-1", [], ["shop"])
        viewer = Web(web.app)
        await viewer.log_in("viewer", await mq.admin.access.create_user("viewer"))
        assert [(await viewer.get(url)).status for url in ("/nodes", "/clients")] == [403, 403]
        await mq.admin.access.grant("viewer", "Cluster:*", ["Get"])
        await web.log_in("admin", "admin-secret")
        assert [row["client"]["user"] for row in (await web.json("/clients?q=admin"))["clients"]] == ["admin"]
        assert [row["client"]["user"] for row in (await viewer.json("/clients"))["clients"]] == [""]
        assert (await viewer.json("/clients?q=admin"))["clients"] == []
        assert "Those that need an administrator are left out" in (await viewer.get("/nodes")).text
