"""Renders the Helm chart."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import yaml

from tests.support.env import HANG_S
from tests.support.trees import ROOT

CHART = ROOT / "deploy" / "helm" / "quorate"
Objects = dict[tuple[str, str], Any]
"""Kubernetes objects by (kind, name)."""


def helm(*arguments: str, **values: Any) -> subprocess.CompletedProcess[str]:
    """Run a command of `helm` that takes the chart as its last argument."""
    command = ["helm", *arguments, str(CHART), "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, timeout=HANG_S)


def rendered(**values: Any) -> Objects:
    """Return the objects of the release `mq` in the namespace `shop`."""
    ran = helm("template", "--namespace=shop", "--kube-version=1.34.0", "mq", **values)
    assert ran.returncode == 0, ran.stderr
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(ran.stdout) if each}
