"""The commands of examples/celery_project/README.md, with a real worker."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys

from tests.support.celery_app import program, url_of
from tests.support.cluster.harness import wait_for
from tests.support.env import HANG_S
from tests.support.procedures.guides import Passage
from tests.support.trees import ROOT


def test_an_order_gets_its_receipt(quorate_cluster, tmp_path, monkeypatch):
    folder = shutil.copytree(ROOT / "examples/celery_project", tmp_path / "project")
    readme = Passage((folder / "README.md").read_text())
    order, worker = map(shlex.split, readme.block().splitlines())
    monkeypatch.setenv("BROKER_URL", url_of(quorate_cluster.namesrv, "example_shop"))

    def run_order():
        return subprocess.run([sys.executable, *order[1:]], cwd=folder, capture_output=True, text=True, timeout=HANG_S)

    sent = run_order()
    assert (sent.returncode, sent.stderr) == (0, "")
    receipt = folder / readme.inline("receipts/")
    with program("", folder, [sys.executable, "-m", *worker]) as process:
        text = wait_for(lambda: receipt.exists() and receipt.read_text(), HANG_S, "the receipt")
        assert text == readme.inline("Order ") + "\n"
        process.terminate()
        assert process.wait(HANG_S) == 0

    # A sender that configures no logging sees the warnings too.
    with (folder / "shop.py").open("a") as file:
        file.write('app.conf.broker_transport_options = {"global_keyprefix": "staging"}\n')
    (warning,) = run_order().stderr.splitlines()
    assert warning.startswith("Quorate ignores the broker option global_keyprefix")


def test_the_lines_in_the_readme_send_a_task(quorate_cluster):
    (lines,) = (each for each in Passage((ROOT / "README.md").read_text()).blocks("python") if "celery" in each)
    lines = lines.replace("quorate://127.0.0.1:9876", url_of(quorate_cluster.namesrv, "readme"))
    count = "print(app.connection().default_channel.queue_declare('celery', passive=True).message_count)"
    command = [sys.executable, "-c", f"{lines}app.send_task('add')\n{count}"]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
    assert (ran.stdout, ran.stderr) == ("1\n", "")
