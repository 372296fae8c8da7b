"""Builds the container images of the Kubernetes tests with buildah, without an image registry.

The Dockerfile is used unchanged. Its base images, and those of HAProxy and of the pod sandbox, are stand-ins made from
Debian's packages and conda-forge's Python. Layers and archives are kept in the user's cache directory.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import ssl
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.trees import ROOT

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quorate-kubernetes"
SANDBOX = "localhost/pause:1"
HAPROXY = "docker.io/library/haproxy:2.8-alpine"
_DEBIAN = re.compile(r"localhost/debian:(?P<suite>[a-z]+)")
_PYTHON = re.compile(r"docker\.io/library/python:(?P<version>[\d.]+)(?P<slim>-slim)?-(?P<suite>[a-z]+)")
_APT = "RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends {} && rm -r /var/lib/apt/lists"
_TRUSTED = "/etc/ssl/certs/ca-certificates.crt"
_PAUSE = "#include <unistd.h>\n#include <signal.h>\nint main(void) { signal(SIGTERM, _exit); for (;;) pause(); }"


def _buildah(*arguments: str | Path) -> str:
    """Run buildah, and return its output. Raises CalledProcessError."""
    storage = ["--root", CACHE / "layers", "--runroot", CACHE / "run", "--storage-driver=overlay"]
    environment = {**os.environ, "BUILDAH_ISOLATION": "chroot"}
    ran = subprocess.run(["buildah", *storage, *arguments], env=environment, capture_output=True, text=True)
    print(ran.stdout, ran.stderr)
    ran.check_returncode()
    return ran.stdout.strip()


def base_images(dockerfile: str) -> list[str]:
    """Return the full names of the images in a Dockerfile's FROM lines, without `scratch` and its own stages."""
    lines = re.findall(r"(?im)^FROM +(?:--\S+ +)*(\S+)(?: +AS +(\S+))?", dockerfile)
    stages = {"scratch", *(stage for _, stage in lines)}
    return [name if "/" in name else f"docker.io/library/{name}" for name, _ in lines if name not in stages]


def _recipe(name: str) -> tuple[str, list[str]]:
    """Return a stand-in's Dockerfile, and the shell commands that make the files it copies. Raises LookupError."""
    if name == SANDBOX:
        return 'FROM scratch\nCOPY pause /pause\nUSER 65535:65535\nENTRYPOINT ["/pause"]', [
            f"echo '{_PAUSE}' | gcc -static -O -x c - -o pause"
        ]
    if name == HAPROXY:
        return f"FROM localhost/debian:bookworm\n{_APT.format('haproxy')}\nSTOPSIGNAL SIGUSR1", []
    if debian := _DEBIAN.fullmatch(name):
        return "FROM scratch\nCOPY debian /", [
            f"debootstrap --variant=minbase {debian['suite']} debian http://deb.debian.org/debian",
            "rm -r debian/dev/* debian/var/cache/apt/archives/*.deb debian/var/lib/apt/lists/* debian/usr/share/doc",
        ]
    if not (python := _PYTHON.fullmatch(name)):
        raise LookupError(f"there is no stand-in for the image {name}")
    version, suite = python["version"], python["suite"]
    if not python["slim"]:
        return (
            f"FROM python:{version}-slim-{suite}\n{_APT.format('gcc libc6-dev')}\n"
            f"ENV SSL_CERT_FILE={_TRUSTED} PIP_CERT={_TRUSTED}"
        ), []
    # Like the real image, it has CA certificates: those of this machine, because a package mirror may have its own CA.
    return (
        f"FROM localhost/debian:{suite}\nCOPY python /usr/local\nCOPY trusted.crt {_TRUSTED}\n"
        "ENV LANG=C.UTF-8 PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    ), [
        f'micromamba create -qy --prefix "$PWD/python" --relocate-prefix /usr/local -c conda-forge python={version}',
        shlex.join(["cp", ssl.get_default_verify_paths().cafile or _TRUSTED, "trusted.crt"]),
    ]


def build_stand_in(name: str) -> None:
    """Build the stand-in for the image `name`, unless an earlier run has. Delete `CACHE` to build it again."""
    if name in _buildah("images", "--format={{.Name}}:{{.Tag}}").split():
        return
    text, commands = _recipe(name)
    with TemporaryDirectory() as folder:
        for command in commands:
            subprocess.run(command, shell=True, cwd=folder, check=True)
        dockerfile = Path(folder, "Dockerfile")
        dockerfile.write_text(text)
        build(name, Path(folder), dockerfile)


def build(name: str, context: Path, dockerfile: Path) -> None:
    """Build the image `name` and the stand-ins that it needs, and reuse unchanged layers. Raises CalledProcessError."""
    for base in base_images(dockerfile.read_text()):
        build_stand_in(base)
    _buildah("build", "--pull-never", "--layers", "--format=docker", "--file", dockerfile, "--tag", name, context)


def build_product(name: str, checkout: Path = ROOT) -> None:
    build(name, checkout, checkout / "deploy" / "docker" / "Dockerfile")


def archive(name: str) -> Path:
    """Return a file with the image, which containerd can import. It replaces that of an earlier build."""
    folder = CACHE / "archives" / name.replace("/", "_").replace(":", "_")
    path = folder / _buildah("inspect", "--type=image", "--format={{.FromImageID}}", name)
    if not path.exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        _buildah("push", "--quiet", name, f"docker-archive:{folder}/partial:{name}")
        (folder / "partial").rename(path)
    return path
