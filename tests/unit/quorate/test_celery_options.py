"""Every option of kombu's other transports works, is harmless, or causes a warning, and the guide says which."""

from __future__ import annotations

import ast
import inspect
import re
from pathlib import Path
from types import SimpleNamespace

import amqp
import kombu
import pytest
from celery.app.defaults import DEFAULTS
from celery.concurrency.prefork import TaskPool
from kombu.transport import base

from quorate.celery import _options
from quorate.celery._consumer import _free_slots
from tests.support.procedures.guides import section

KEY = r"""(?:transport_op\w+|connection_kwargs)(?:\.get\(|\[)\s*['"](\w+)"""


def listed(heading):
    return set(re.findall(r"`([\w-]+)`", section("reference/celery-options.md", heading).text))


@pytest.fixture
def warnings(caplog):
    _options._warn.cache_clear()
    return lambda: caplog.messages


def test_every_option_of_the_installed_kombu_is_classified():
    found = set()
    for name in ("transport/redis", "transport/pyamqp", "transport/virtual/base", "connection", "messaging"):
        source = (Path(kombu.__file__).parent / f"{name}.py").read_text()  # importing would need the Redis client
        found.update(re.findall(KEY, source))
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "from_transport_options":
                found.update(each.value for each in ast.walk(node) if isinstance(each, ast.Constant))
    found.update(inspect.signature(amqp.Connection).parameters)  # the AMQP transport passes all its options on
    found.update(inspect.signature(kombu.Connection.ensure).parameters)  # a send adds its retry policy to the options
    found.update(name for name, _ in base.RABBITMQ_QUEUE_ARGUMENTS.values())
    assert {"global_keyprefix", "master_name", "polling_interval", "confirm_publish", "max_retries"} <= found
    assert found - _options.ACCEPTED - _options.ADVICE.keys() == {"self", "obj", "fun", "kwargs"}


def test_the_guide_lists_every_option_in_its_class():
    assert _options.ACCEPTED - listed("Options that work or are harmless") == set()
    assert _options.ADVICE.keys() - listed("Options that cause a warning") == set()
    assert _options.ACCEPTED.isdisjoint(_options.ADVICE)


def test_the_guide_lists_every_setting_of_the_installed_celery_that_depends_on_the_broker():
    settings = {name for name in DEFAULTS if re.search("^broker_|_queue_|quorum|prefetch|priority|delivery", name)}
    headings = ("Options that work or are harmless", "Options that cause a warning", "Settings that stop a worker")
    assert settings - set().union(*map(listed, headings)) == set()


def test_an_ignored_or_unknown_option_is_reported_once_and_without_its_value(warnings):
    options = {"global_keyprefix": "staging", "password": "secret", "invisble_time": 5, "visibility_timeout": 60}
    for _ in range(2):
        _options.check_options(kombu.Connection("quorate://", login_method="EXTERNAL", transport_options=options))
    login, prefix, password, unknown = warnings()
    assert "login_method" in login and "QUORATE_CREDENTIALS" in login
    assert "global_keyprefix" in prefix and "quorate://HOST:9876/staging" in prefix
    assert "password" in password and "secret" not in password
    assert "invisble_time" in unknown and "invisible_time" in unknown


def test_options_that_ask_for_nothing_else_cause_no_warning(warnings):
    options = {"global_keyprefix": "", "socket_timeout": None, "queue_order_strategy": "round_robin", "max_pause": 9}
    _options.check_options(kombu.Connection("quorate://", transport_options=options))
    _options.check_arguments("jobs", {"x-max-priority": 9, "x-queue-type": "quorum"}, 9)
    assert warnings() == []


def test_a_stopped_pool_has_no_free_slots():
    worker = SimpleNamespace(pool=TaskPool(2), state=SimpleNamespace(reserved_requests=()))
    assert _free_slots(worker) == 0
