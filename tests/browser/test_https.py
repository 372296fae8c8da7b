"""`quorate console` over HTTPS: oversized forms, stalled handshakes and many live pages in one browser."""

from __future__ import annotations

import json
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from http import HTTPStatus
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect

from quorate import _limits as limits
from tests.support.certificates import Certificates
from tests.support.cluster.harness import QUORATE, Cluster
from tests.support.console.chromium import page_of
from tests.support.env import HANG_S

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def url(running: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cert, key = Certificates(tmp_path_factory.mktemp("https")).issue("web")
    command = [*QUORATE, "console", "-n", running.namesrv, "--listen", "127.0.0.1:0", "--json"]
    command += ["--https-cert", cert, "--https-key", key]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())["console"]
        finally:
            process.terminate()
        assert (process.communicate(timeout=HANG_S)[1], process.returncode) == ("", 0)


@pytest.fixture
def page(browser: Browser, url: str) -> Iterator[Page]:
    with page_of(browser, url, ignore_https_errors=True) as opened:
        yield opened


def test_a_form_of_3_mb_is_rejected_and_the_console_lives(page: Page) -> None:
    page.goto("/topics")
    with page.expect_navigation() as navigation:
        page.evaluate("""() => {
            const form = document.querySelector("form[method=post]");
            form.elements._page.value = "x".repeat(3e6);
            form.submit();
        }""")
    assert navigation.value.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE
    expect(page.get_by_text("A form may have at most 1 MiB")).to_be_visible()
    page.goto("/about")
    expect(page.get_by_role("heading", name="Connection")).to_be_visible()


def test_stalled_handshakes_are_evicted_and_http_2_is_not_offered(page: Page, url: str) -> None:
    address = ("127.0.0.1", urlsplit(url).port)
    with ExitStack() as stack:
        stalled = []
        for _ in range(limits.CONSOLE_WAITING_CONNECTIONS + 50):
            stalled.append(stack.enter_context(socket.create_connection(address, HANG_S)))
            stalled[-1].sendall(b"\x16\x03\x01\x02\x00\x01")
        page.goto("/about")
        expect(page.get_by_role("heading", name="Connection")).to_be_visible()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(["h2", "http/1.1"])
        with context.wrap_socket(socket.create_connection(address, HANG_S)) as secured:
            assert secured.selected_alpn_protocol() == "http/1.1"


def test_more_live_pages_than_a_browser_has_connections_all_update(page: Page) -> None:
    tabs = [page, *(page.context.new_page() for _ in range(7))]
    for tab in tabs:
        tab.goto("/about")
    for tab in tabs:
        assert not tab.evaluate("document.hidden")
        expect(tab.locator("#data-age")).not_to_have_text(tab.inner_text("#data-age"))
        expect(tab.locator("#stream-problem")).to_be_hidden()
