"""Logins to the console of a secured cluster."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from quorate import _limits as limits
from quorate._admin.access import AccessAdmin, Identity
from quorate.console import sessions
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import Web, console_of
from tests.support.env import test_env, wait_until


async def test_an_open_cluster_needs_no_login(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        about = await web.json("/about")
        assert (about["user"], about["is_super"]) == (None, True)
        assert "Connection" in (await web.get("/login?next=/about")).text


async def test_each_browser_has_the_rights_of_its_own_key(tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as admin:
        secret = await mq.admin.access.create_user("shop", produce=["orders"])
        shop = Web(admin.app)
        assert (await admin.get("/about?q=a")).url == "/login?next=%2Fabout%3Fq%3Da"
        assert (await admin.get("/about?format=json")).status == 401
        rejected = await admin.log_in("admin", "wrong-secret")
        assert rejected.status == 403
        assert "wrong-secret" not in rejected.html
        before = admin.cookie
        assert (await admin.log_in("admin", "admin-secret")).url == "/about"
        assert admin.cookie != before
        await shop.log_in("shop", secret)
        abouts = [await web.json("/about") for web in (admin, shop)]
        assert [(each["user"], each["is_super"]) for each in abouts] == [("admin", True), ("shop", False)]

        async with shop.watch("/about") as updates:
            await mq.admin.access.rotate_secret("shop")
            with trio.fail_after(sessions.RECHECK_EVERY_S + 3):
                while (await updates.receive()).headers["event"] != "reload":
                    pass
        assert (await shop.get("/about")).url.startswith("/login")

        shop.cookie = admin.cookie
        await admin.post("/logout")
        assert (await shop.get("/about")).url.startswith("/login")


async def test_logins_and_sessions_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "FAILED_LOGINS_WINDOW_S", 2)
    monkeypatch.setattr(sessions, "SESSION_IDLE_S", 3)
    monkeypatch.setattr(limits, "CONSOLE_SESSIONS_PER_USER", 1)
    async with secured_cluster(tmp_path, open_routes=False) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        for _ in range(sessions.FAILED_LOGINS_MAX):
            assert (await web.log_in("admin", "wrong")).status == 403
        assert (await web.log_in("admin", "admin-secret")).status == 429
        other = Web(web.app, peer="127.0.0.2")
        assert (await other.log_in("admin", "admin-secret")).url == "/about"
        await trio.sleep(2)
        assert (await web.log_in("admin", "admin-secret")).url == "/about"
        assert (await other.get("/about")).url.startswith("/login")
        await trio.sleep(3.1)
        assert (await web.get("/about")).url.startswith("/login")


async def test_an_unreachable_cluster_is_named_and_grants_nothing() -> None:
    async with console_of(test_env(), "127.0.0.1:9876") as web:
        shown = await web.get("/about")
        assert shown.status == 503
        assert "127.0.0.1:9876" in shown.text
        assert (await web.post("/chaos/stop")).status == 503


LIVE_PAGES = ("/", "/topics", "/topic?name=orders", "/topic?name=orders&tab=tail", "/groups", "/nodes", "/clients")


@pytest.mark.parametrize("change", ["delete", "disable", "rotate", "revoke"])
async def test_revocation_ends_every_live_page(change: str, tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        access, resources = mq.admin.access, ("Cluster:*", "Topic:*", "Group:*")
        await mq.admin.create_topic("orders")
        secret = await access.create_user("shop")
        for resource in resources:
            await access.grant("shop", resource, ["Get", "List"])
        ended, shown = [], []

        async def watch(page: str) -> None:
            browser = Web(web.app)
            await browser.log_in("shop", secret)
            async with browser.watch(page) as updates:
                shown.append((await updates.receive()).headers["event"])
                assert [each async for each in updates][-1].headers["event"] == "reload"
            reloaded = await browser.get(page)
            is_empty = reloaded.status == 403 or reloaded.url == "/about" or 'data-key="' not in reloaded.html
            ended.append("login" if reloaded.url.startswith("/login") else is_empty)

        async with trio.open_nursery() as nursery:
            for count, page in enumerate(LIVE_PAGES, 1):
                nursery.start_soon(watch, page)
                await wait_until(lambda count=count: len(shown) == count)
            if change == "revoke":
                for resource in resources:
                    await access.revoke("shop", resource)
            elif change == "disable":
                await access.update_user("shop", is_enabled=False)
            else:
                await (access.delete_user if change == "delete" else access.rotate_secret)("shop")
            nursery.cancel_scope.deadline = trio.current_time() + sessions.RECHECK_EVERY_S + 2
        assert set(shown) == {"page"}
        assert ended == [True if change == "revoke" else "login"] * len(LIVE_PAGES)


async def test_a_session_ends_although_the_brokers_respond_slowly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identify = AccessAdmin.identify

    async def identify_slowly(self: AccessAdmin, address: str | None = None) -> Identity:
        await trio.sleep(2 * sessions.RECHECK_WITHIN_S if address else 0)
        return await identify(self, address)

    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await web.log_in("shop", await mq.admin.access.create_user("shop"))
        monkeypatch.setattr(AccessAdmin, "identify", identify_slowly)
        await mq.admin.access.delete_user("shop")
        await trio.sleep(sessions.RECHECK_EVERY_S)
        await web.get("/about")
        await trio.sleep(1)
        assert (await web.get("/about")).url.startswith("/login")
