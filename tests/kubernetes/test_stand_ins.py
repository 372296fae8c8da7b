"""A build makes the stand-ins that its Dockerfile needs and the cache lacks."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.kubernetes import images

pytestmark = pytest.mark.cluster

SLIM = "docker.io/library/python:3.13-slim-bookworm"
FULL = "docker.io/library/python:3.13-bookworm"


def test_stages_and_scratch_are_not_base_images() -> None:
    dockerfile = "FROM --platform=linux/amd64 python:3.13-bookworm as build\nFROM build\nFROM scratch\nFROM a.b/c:1\n"
    assert images.base_images(dockerfile) == [FULL, "a.b/c:1"]


def test_a_cache_gets_only_the_stand_ins_that_it_lacks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    earlier = [images.SANDBOX, "localhost/debian:bookworm", "docker.io/library/python:3.14-slim-bookworm"]
    built: list[str] = []
    commands: list[str] = []

    def buildah(*arguments: str | Path) -> str:
        if arguments[0] == "build":
            built.append(str(arguments[arguments.index("--tag") + 1]))
        return "\n".join([*earlier, *built])

    monkeypatch.setattr(images, "_buildah", buildah)
    monkeypatch.setattr(images.subprocess, "run", lambda command, **_: commands.append(command))
    dockerfile = tmp_path / "Dockerfile"
    dockerfile.write_text("FROM python:3.13-bookworm AS build\nFROM python:3.13-slim-bookworm\n")
    images.build("localhost/product:1", tmp_path, dockerfile)
    assert built == [SLIM, FULL, "localhost/product:1"]
    assert any(command.endswith("python=3.13") for command in commands)


def test_a_base_image_without_a_stand_in_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(images, "_buildah", lambda *_: "")
    with pytest.raises(LookupError, match="alpine:3"):
        images.build_stand_in("docker.io/library/alpine:3")
