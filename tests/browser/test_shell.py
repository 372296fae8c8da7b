"""The console's navigation, live updates and login in a browser."""

from __future__ import annotations

import tomllib
from http import HTTPStatus
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.cluster.harness import cluster
from tests.support.console.chromium import page_of, scrolls_sideways

pytestmark = pytest.mark.browser


def test_an_update_keeps_focus_typed_text_and_selection(page: Page) -> None:
    page.goto("/about")
    page.keyboard.press("/")
    page.keyboard.type("broker")
    page.evaluate("getSelection().selectAllChildren(document.querySelector('#brokers td'))")
    selected = page.evaluate("getSelection().toString()")
    expect(page.locator("#data-age")).not_to_have_text(page.inner_text("#data-age"))
    assert page.evaluate("getSelection().toString()") == selected != ""
    expect(page.get_by_role("searchbox")).to_be_focused()
    expect(page.get_by_role("searchbox")).to_have_value("broker")


def test_the_menu_of_a_phone_works_by_keyboard(page: Page) -> None:
    page.set_viewport_size({"width": 400, "height": 800})
    page.goto("/about")
    assert not scrolls_sideways(page)
    expect(page.get_by_role("link", name="Topics")).to_be_hidden()
    page.keyboard.press("Tab")
    expect(page.get_by_role("link", name="Skip to content")).to_be_focused()
    for key in ("Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_role("link", name="Topics")).to_be_visible()


def log_in(page: Page, access_key: str, secret_key: str) -> None:
    page.get_by_label("Access key").fill(access_key)
    page.get_by_label("Secret key").fill(secret_key)
    with page.expect_navigation():
        page.keyboard.press("Enter")


def test_a_user_without_rights_is_rejected(browser: Browser, tmp_path: Path) -> None:
    with (
        cluster(tmp_path / "data", "--console", secure=True) as running,
        page_of(browser, running.document["console"]) as page,
    ):
        running.run_json("user", "create", "shop", "--produce", "orders", "--out", str(tmp_path / "shop.toml"))
        page.goto("/about")
        log_in(page, "shop", "not the secret key")
        expect(page.get_by_role("alert")).to_contain_text("the secret key is wrong")
        log_in(page, "shop", tomllib.loads((tmp_path / "shop.toml").read_text())["secret_key"])
        expect(page.get_by_role("heading", name="Connection")).to_be_visible()
        assert page.evaluate("document.cookie") == ""
        for path in ("/nodes", "/access", "/chaos"):
            response = page.goto(path)
            assert response is not None
            assert response.status == HTTPStatus.FORBIDDEN, path
            expect(page.get_by_role("heading", name="Not allowed")).to_be_visible()

        pid = running.pid("n0")
        token = page.locator("[name=_csrf]").first.input_value()
        for action, fields in (
            ("/cluster/node", {"node": "n0", "do": "kill"}),
            ("/access/create", {"name": "intruder"}),
        ):
            assert page.request.post(action, form={**fields, "_csrf": token}).status == HTTPStatus.FORBIDDEN, action
        assert running.pid("n0") == pid

        page.get_by_role("button", name="Log out").press("Enter")
        log_in(page, *running.keys)
        page.goto("/access")
        expect(page.get_by_role("link", name="shop")).to_be_visible()
        expect(page.get_by_role("link", name="intruder")).to_have_count(0)
