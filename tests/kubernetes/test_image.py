"""The Dockerfile does not produce an image without the C extension."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.cluster.containers import needs
from tests.support.kubernetes import images
from tests.support.trees import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(3600), needs("buildah", "debootstrap", "micromamba")]


def test_the_build_fails_if_the_compiler_does(tmp_path: Path) -> None:
    dockerfile = shutil.copytree(ROOT / "deploy" / "docker", tmp_path / "docker") / "Dockerfile"
    dockerfile.write_text(dockerfile.read_text().replace("COPY . .\n", "COPY . .\nENV CC=false\n"))
    with pytest.raises(subprocess.CalledProcessError) as raised:
        images.build("localhost/without-extension", ROOT, dockerfile)
    assert "AssertionError" in raised.value.stderr
