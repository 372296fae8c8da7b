"""An S3 server for tests: SeaweedFS from conda-forge, which `.ci/full` installs."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from quorate.runtime.system.bucket import Bucket, BucketError
from quorate.runtime.system.ports import take_ports
from tests.support.cluster.harness import wait_for

BUCKET = "s3://backups"
_KEYS = {"AWS_ACCESS_KEY_ID": "tests", "AWS_SECRET_ACCESS_KEY": "a-key-for-tests-only"}
_PORTS = [f"{server}.port{kind}" for server in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]


@contextmanager
def object_store(folder: Path, host: str = "127.0.0.1") -> Iterator[dict[str, str]]:
    """Run a server on `host` that has the empty `BUCKET`, and yield the variables with its endpoint and keys."""
    weed = shutil.which("weed") or pytest.skip("needs SeaweedFS (`weed`)")
    (folder / "data").mkdir(parents=True)
    keys = dict(zip(("accessKey", "secretKey"), _KEYS.values(), strict=True))
    identity = {"name": "tests", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    with take_ports() as first, (folder / "log").open("w") as log:
        command = [weed, "server", "-s3", f"-dir={folder}/data", f"-s3.config={folder}/s3.json", "-s3.port.iceberg=0"]
        command += [f"-ip={host}", f"-ip.bind={host}", "-master.telemetry=false"]
        command += ["-master.volumeSizeLimitMB=1024", "-volume.max=64"]
        command += [f"-{name}={port}" for port, name in enumerate(_PORTS, first)]
        environment = {**_KEYS, "AWS_REGION": "us-east-1", "AWS_ENDPOINT_URL": f"http://{host}:{first}"}
        bucket = Bucket(BUCKET, environment)

        def is_ready() -> bool:
            with suppress(BucketError):
                bucket.put("ready", b"ready")  # SeaweedFS creates the bucket for an administrator's first upload
                bucket.delete("ready")
                return True
            return False

        with subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                wait_for(is_ready, 180, f"SeaweedFS, whose log is {folder}/log", 0.5)
                yield environment
            finally:
                process.kill()
