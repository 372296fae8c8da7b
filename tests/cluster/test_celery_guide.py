"""The steps of docs/guides/celery.md, in a Django project with django-celery-results."""

from __future__ import annotations

import re
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.celery_app import program
from tests.support.cluster.harness import cluster, wait_for
from tests.support.trees import TESTS

pytestmark = pytest.mark.cluster
WAIT_S = 120
APPLICATION = """
import os
import time

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="hang_once")
def hang_once():
    if not os.path.exists("started"):
        open("started", "w").close()
        time.sleep(3600)
    return "again"
"""
RESULTS = 'INSTALLED_APPS += ["django_celery_results"]\nCELERY_RESULT_BACKEND = "django-db"\n'


def command(line):
    name, *arguments = shlex.split(line)
    return [sys.executable, *([] if name == "python" else ["-m", name]), *arguments]


def test_the_steps_work_a_killed_worker_loses_no_task_and_the_url_selects_the_transport(tmp_path):
    steps = (TESTS.parent / "docs/guides/celery.md").read_text().split("\n## ")[1]
    *imports, setting = re.findall(r"```python\n +(.*?)\n +```", steps, re.DOTALL)
    start, send, *others = re.findall(r"^ +((?:celery|python|quorate group) .*)", steps, re.MULTILINE)
    settings = tmp_path / "mysite/settings.py"

    def run(line, *flags):
        ran = subprocess.run([*command(line), *flags], cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def results():
        with closing(sqlite3.connect(tmp_path / "db.sqlite3")) as database:
            return database.execute("SELECT result FROM django_celery_results_taskresult").fetchall()

    with cluster(tmp_path / "data") as running:
        run("django startproject mysite .")
        (tmp_path / "mysite/celery.py").write_text("\n".join([*imports, APPLICATION]))
        setting = re.sub(r"(?m)^ +", "", setting).replace("127.0.0.1:9876", running.namesrv)
        settings.write_text(f"{settings.read_text()}{RESULTS}{setting}\n")
        run("python manage.py migrate")
        with program("", tmp_path, command(start)):
            run(send)
            assert wait_for(results, WAIT_S, "the result") == [("[1, 2]",)]
            assert "pong" in run(others[0], "--timeout", "5")
            assert "celery-queue-celery" in run(others[1], "--data", str(running.data))
            run(send.replace("'celery.accumulate', [1, 2]", "'hang_once'"))
            wait_for((tmp_path / "started").exists, WAIT_S, "the start")
            run(others[0], "--timeout", "5")  # an early acknowledgement would be stored by now
        with program("", tmp_path, command(start)):  # leaving the block has killed the first worker
            wait_for(lambda: ('"again"',) in results(), WAIT_S, "the second run")

        settings.write_text(f'{settings.read_text()}CELERY_BROKER_URL = "memory://{running.namesrv}"\n')
        run(send)
        assert run("celery -A mysite report").count("transport:memory") == 1

        settings.write_text(f'{settings.read_text()}CELERY_BROKER_TRANSPORT = "quorate.celery:Transport"\n')
        ran = subprocess.run(command(start), cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S)
        assert "begins with memory://" in ran.stderr and "Traceback" not in ran.stderr, ran.stderr
