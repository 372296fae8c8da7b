"""The node and the images that all Kubernetes tests share."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import nullcontext
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.support.kubernetes import images
from tests.support.kubernetes.node import KEPT_VARIABLE, PROGRAMS, Node, running_node
from tests.support.kubernetes.release import REPOSITORY


@pytest.fixture(scope="session")
def node() -> Iterator[Node]:
    missing = [program for program in PROGRAMS if shutil.which(program) is None]
    if missing or os.geteuid() != 0:
        pytest.skip(f"run `bash .ci/full kubernetes` as root; missing programs: {missing}")
    kept = os.environ.get(KEPT_VARIABLE)
    with nullcontext(Node(Path(kept))) if kept else running_node() as running:
        image = f"{REPOSITORY}:{version('quorate-mq')}"
        images.build_product(image)
        running.load_image(image)
        yield running
