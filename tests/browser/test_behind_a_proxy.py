"""The console of a secured cluster behind HAProxy, which terminates TLS and serves it under a path."""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, expect

from tests.support.certificates import Certificates
from tests.support.cluster.harness import Cluster, cluster
from tests.support.console.chromium import page_of

pytestmark = pytest.mark.browser

CONFIG = """
defaults
    mode http
    timeout connect 60s
    timeout client 60s
    timeout server 60s
listen console
    bind fd@{fd} ssl crt {pem}
    http-request deny unless {{ path_beg /mq/ }}
    http-request replace-path /mq(.*) \\1
    http-request set-header X-Forwarded-Proto https
    http-request set-header X-Forwarded-Prefix /mq
    server console {console}
"""


@pytest.fixture
def proxied(tmp_path: Path) -> Iterator[tuple[Cluster, str]]:
    if (haproxy := shutil.which("haproxy")) is None:
        pytest.skip("HAProxy is missing; install it with `apt-get install haproxy`")
    pem, config = tmp_path / "web.pem", tmp_path / "haproxy.cfg"
    pem.write_text("".join(Path(each).read_text() for each in Certificates(tmp_path).issue("web")))
    with (
        cluster(tmp_path / "data", "--console", secure=True) as running,
        socket.create_server(("127.0.0.1", 0)) as port,
    ):
        config.write_text(
            CONFIG.format(fd=port.fileno(), pem=pem, console=urlsplit(running.document["console"]).netloc)
        )
        with subprocess.Popen([haproxy, "-db", "-f", config], pass_fds=[port.fileno()]) as process:
            try:
                yield running, f"https://127.0.0.1:{port.getsockname()[1]}/mq/"
            finally:
                process.terminate()


def test_a_login_forms_and_live_pages_stay_under_the_prefix(browser: Browser, proxied: tuple[Cluster, str]) -> None:
    running, url = proxied
    with page_of(browser, url, ignore_https_errors=True) as page:
        requested: list[str] = []
        page.on("request", lambda request: requested.append(request.url))
        page.goto("groups")
        page.get_by_label("Access key").fill(running.keys[0])
        page.get_by_label("Secret key").fill(running.keys[1])
        page.get_by_role("button", name="Log in").click()
        page.get_by_text("Create a consumer group").click()
        page.get_by_label("Name", exact=True).fill("billing")
        page.get_by_role("button", name="Create group").click()
        expect(page.locator("#result")).to_contain_text("was created")
        assert [(each["secure"], each["path"]) for each in page.context.cookies()] == [(True, "/mq")]
        running.run_json("group", "pause", "billing")
        page.get_by_role("button", name="Resume", exact=True).click()  # a form that the event stream has delivered
        expect(page.locator("#result")).to_contain_text("was resumed")
        page.context.request.post("logout", form={"_csrf": page.locator("[name=_csrf]").first.input_value()})
        expect(page.get_by_role("heading", name="Log in")).to_be_visible()
        assert all(each.startswith(url) for each in requested)
