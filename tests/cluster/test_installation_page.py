"""The commands that install Quorate run as written, in a new checkout of the last commit; only paths change."""

from __future__ import annotations

import os
import re
from itertools import count
from pathlib import Path

import pytest

from quorate.cluster.config import default_text
from tests.support.cluster.installation import check_out
from tests.support.procedures.guides import Passage, section
from tests.support.trees import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(1200)]

PAGE = "installation.md"
ROUND_TRIP = "quorate produce orders hello\nquorate consume orders --group demo --from-start --count 1"


@pytest.fixture
def checkout(shell, tmp_path):
    """Return a checkout. The shell gets an empty virtual environment, `venv`, in place of that of the tests."""
    shell.run("python -m venv venv")
    others = [each for each in shell.variables["PATH"].split(os.pathsep) if not Path(each, "quorate").exists()]
    shell.variables.update(PATH=os.pathsep.join([f"{tmp_path}/venv/bin", *others]), TMPDIR=str(tmp_path))
    for name in ("VIRTUAL_ENV", "UV_PYTHON", "UV_PROJECT_ENVIRONMENT", "PYTHONPATH", "QUORATE_NATIVE"):
        shell.variables.pop(name, None)
    return check_out("HEAD", tmp_path)


def works_without(checkout, shell):
    """Delete the checkout, and return whether the installed command starts a cluster that delivers a message."""
    return "  hello" in shell.run(f"rm -r {checkout}\nquorate up\n{ROUND_TRIP}")


def test_an_application_gets_the_command_and_the_client(shell, checkout):
    shell.run(f"cd {checkout}\n{section(PAGE, 'For an application').block()}")
    assert works_without(checkout, shell)
    shell.run("python -c 'import quorate.blocking'")


@pytest.mark.parametrize("source", ["checkout", "wheel"])
def test_a_server_gets_the_command_with_the_c_extension(shell, checkout, tmp_path, other_ports, source):
    steps, wheel = (block.splitlines() for block in section(PAGE, "On a server").blocks())
    if source == "wheel":
        build, install = wheel
        steps[1] = f"{build}\ncd dist\n{install}\ncd .."
    script = "\n".join(steps).replace("/opt/", f"{tmp_path}/opt/").replace("/usr/local/", f"{tmp_path}/venv/")
    ports = count(other_ports + 5, 5)  # `quorate doctor` examines those of ./cluster.toml, or else the default ones
    config = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda _: str(next(ports)), default_text())
    (checkout / "cluster.toml").write_text(config)
    assert "messages handled in C" in shell.run(f"cd {checkout}\n{script}")
    assert works_without(checkout, shell)


def test_the_celery_guide_installs_the_transport_and_starts_a_cluster(shell, checkout):
    install = section("guides/celery.md", "From Redis to Quorate").steps()[0].block()
    shell.run(install.replace("/path/to/quorate", str(checkout)))
    assert "  hello" in shell.run(f"python -c 'import celery, quorate.celery'\n{ROUND_TRIP}")


def test_the_first_command_of_the_readme_starts_a_cluster(shell, checkout):
    start, _ = Passage((ROOT / "README.md").read_text()).blocks("")[0].splitlines()  # .ci/run has the second
    assert "  hello" in shell.run(f"cd {checkout}\n{start}\nsource .venv/bin/activate\n{ROUND_TRIP}")


def test_the_tutorial_installs_enough_to_find_the_bug_of_the_example(shell, checkout):
    install = section("tutorial.md", "1. Start a cluster").blocks("")[0]
    commands = section("tutorial.md", "6. Test an application").prompted()
    assert commands.endswith(section("../README.md", "Chaos tests of your own service").prompted())
    ran = shell.attempt(f"cd {checkout}\n{install}{commands}")
    assert ran.returncode == 1 and "broken  idempotent: a replay of" in ran.stdout, ran.stdout + ran.stderr
