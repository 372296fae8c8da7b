"""Celery's producers and workers of earlier releases and of this one understand each other's tasks."""

from __future__ import annotations

import json
import sys

import pytest

from tests.support.celery_app import program, runs, url_of, worker
from tests.support.cluster.harness import cluster, quorate, wait_for
from tests.support.cluster.installation import LAST_RELEASE, RELEASE_0_4, Installation

pytestmark = pytest.mark.cluster
WAIT_S = 120
SEND = """
from tests.support.celery_app import app
app.tasks["run"].apply_async(["now"], task_id="an odd || id")
app.tasks["run"].apply_async(["later"], task_id="later", countdown=6)
app.tasks["run"].apply_async(["far"], task_id="far", countdown=90 * 86_400)
app.tasks["rejected_once"].apply_async(["dead"], task_id="dead")
"""


@pytest.mark.parametrize("release", [RELEASE_0_4, LAST_RELEASE])
@pytest.mark.parametrize("older", ["producer", "worker"])
def test_a_worker_runs_the_tasks_of_another_release_and_they_are_found_by_their_ids(tmp_path, older, release):
    pythons = dict.fromkeys(("producer", "worker"), sys.executable)
    pythons[older] = Installation(tmp_path / "old", release).python
    with cluster(tmp_path / "data", "--no-console") as running:
        url = url_of(running.namesrv)

        def state_of(task_id):
            (found,) = json.loads(quorate("message", "find", task_id, "-n", running.namesrv, "--json").stdout)
            assert bool(found["keys"]) == ((older, release) != ("producer", RELEASE_0_4))
            return found["task"]["state"]

        with program(url, tmp_path, [pythons["producer"], "-c", SEND]) as producer:
            assert producer.wait(WAIT_S) == 0
        assert state_of("an odd || id") == "waiting"
        with worker(url, tmp_path, "a", "-P", "solo", "--without-mingle", python=pythons["worker"]):
            wait_for(lambda: runs(tmp_path) == {"now": 1, "later": 1, "dead": 1}, WAIT_S, "the tasks")
            wait_for(lambda: state_of("dead") == "dead", WAIT_S, "the dead letter")
        assert state_of("far") == "scheduled"
