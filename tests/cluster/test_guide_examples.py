"""Short examples of docs/security.md and the guides run as written; only addresses, ports and paths change."""

from __future__ import annotations

import re
import shutil
import socket
import ssl
import subprocess
import tomllib
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote, urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from quorate import blocking
from tests.support.celery_app import make_app, runs, worker
from tests.support.certificates import Certificates
from tests.support.cluster.harness import cluster, wait_for
from tests.support.env import HANG_S
from tests.support.object_store import mock_store
from tests.support.procedures.guides import section

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

CONSUME = "quorate consume orders --group billing --from-start --count 1"
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    server {{
        listen 127.0.0.1:{port};
        {location}
    }}
}}
"""


def test_a_new_user_may_send_only_to_its_topic_and_the_audit_shows_the_rejection(shell):
    *allowed, rejected, audit = section("security.md", "Trying it on one machine").block("").splitlines()
    shell.run("\n".join(allowed))
    assert "hello" in shell.run(f"{CONSUME} --credentials shop.toml")
    assert "access denied" in shell.attempt(rejected).stderr
    assert re.search(r"shop.*Topic:payments", shell.run(audit))


def test_the_rules_allow_a_prefix_from_one_network_except_for_one_topic(shell):
    *rules, check = section("security.md", "Users and rules").block("").splitlines()
    shell.run("\n".join(["quorate up --secure", "quorate user create shop", *rules]))
    checks = [check, check.replace("orders-eu", "orders-archive"), check.replace("10.1.2.3", "127.0.0.1")]
    assert [shell.attempt(each).returncode for each in checks] == [0, 5, 5]


def test_the_admin_file_adds_a_user_and_blocks_another(shell, tmp_path):
    text = section("security.md", "Where users are stored").block("toml")
    with cluster(tmp_path / "data", secure=True) as running:
        shell.run("quorate topic create orders; quorate user create leaked --produce orders --out leaked.toml")
        leaked = "quorate produce orders hello --credentials leaked.toml"
        shell.run(leaked)
        secret = running.keys[1]
        (tmp_path / "data/security/admin.toml").write_text(text.replace('"..."', f'"{secret}"'))
        shop = f"QUORATE_SECRET_KEY={secret} quorate produce --access-key shop"
        wait_for(lambda: shell.attempt(f"{shop} orders hello").returncode == 0, HANG_S, "the new user")
        assert "access denied" in shell.attempt(f"{shop} payments hello").stderr
        assert "access denied" in shell.attempt(leaked).stderr


def test_a_group_is_paused_and_gets_a_rate(shell, tmp_path):
    commands = section("guides/operations.md", "Pausing and limiting a consumer group").block("")
    with cluster(tmp_path / "data") as running:
        shell.run(f"quorate produce orders hello; quorate group create billing\n{commands}")
        with blocking.connect(running.namesrv) as mq:
            config = mq.admin.group_config("billing")
        assert (config.consume_enable, config.attributes["consume.rate"]) == (False, "100")
        assert "hello" in shell.run(f"{re.search('`(.*)`', commands)[1]}\n{CONSUME}")


def test_a_restored_cluster_has_the_messages_of_the_backup(shell, tmp_path):
    commands = section("guides/recovery.md", "Backup and restore").block("")
    shell.run("quorate up\nquorate produce orders hello")
    shell.run(commands.replace("/var/backups", str(tmp_path / "backups")))
    assert "hello" in shell.run(f"quorate down\n{CONSUME} --data restored")


def test_a_backup_goes_to_a_bucket_with_a_private_ca(shell, tmp_path):
    commands = section("guides/recovery.md", "Backups in a bucket").block("")
    authority, tls = Certificates(tmp_path / "certificates"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("store"))
    shutil.copy(authority.ca, tmp_path / "ca.pem")
    shell.run("quorate up\nquorate produce orders hello")
    with mock_store(tls) as store:
        assert "https://s3.example.com" in commands, "without an endpoint, the commands would address Amazon"
        shell.run(commands.replace("https://s3.example.com", store.endpoint))
        assert any(key.startswith("orders/data/") and b"hello" in data for key, (data, _) in store.objects.items())


def test_the_celery_url_and_rules_let_one_user_send_a_task_and_another_run_it(shell, tmp_path):
    with cluster(tmp_path / "data", "--namesrvs", "3", secure=True) as running:

        def url(user):
            keys = tomllib.loads((tmp_path / f"{user}.toml").read_text())
            text = section("guides/celery.md", "The URL").block("").strip().replace("/etc/quorate/ca.crt", running.ca)
            for number, address in enumerate(running.namesrv.split(";")):
                text = text.replace(f"ns{number}:9876", address)
            return text.replace("ACCESS_KEY", user).replace("SECRET_KEY", quote(keys["secret_key"], safe=""))

        shell.run(section("guides/celery.md", "Topics and rights").block())
        with worker(url("tasks"), tmp_path, "first"), make_app(url("web"), tmp_path) as web:
            wait_for(lambda: "shop-queue-celery" in shell.run("quorate group list"), HANG_S, "the worker's queue")
            web.tasks["run"].delay("sent")
            assert wait_for(lambda: runs(tmp_path), HANG_S, "the task") == {"sent": 1}


@contextmanager
def nginx(folder: Path, port: int, location: str):
    def is_listening():
        assert process.poll() is None, "nginx has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    (folder / "nginx.conf").write_text(NGINX.format(port=port, location=location))
    with subprocess.Popen(["nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            wait_for(is_listening, HANG_S, "nginx")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


@pytest.mark.skipif(shutil.which("nginx") is None, reason="install nginx")
def test_nginx_serves_the_console_under_a_path_with_a_login_and_live_updates(tmp_path, other_ports):
    location = section("guides/console.md", "Sharing a console").block("nginx")
    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
    with (
        cluster(tmp_path / "data", "--console", secure=True) as running,
        nginx(tmp_path, other_ports, location.replace("http://127.0.0.1:9890", running.document["console"])) as site,
    ):

        def load(path, **form):
            with browser.open(site + path, urlencode(form).encode() or None, HANG_S) as response:
                return response.read().decode()

        token = re.search(r'name="_csrf" value="(.*?)"', load("/quorate/login"))[1]
        load("/quorate/login", _csrf=token, access_key=running.keys[0], secret_key=running.keys[1])
        page = load("/quorate/groups")
        assert set(re.findall(r' (?:href|action|src)="(/\w*)', page)) == {"/quorate"}
        with browser.open(site + re.search(r'data-events="(.*?)"', page)[1], timeout=HANG_S) as events:
            running.run_json("group", "create", "night-shift")
            assert any(b"night-shift" in line for line in events)
