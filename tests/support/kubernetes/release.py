"""Follows the procedures of docs/guides/containers.md on the test node, as an operator would."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml
from attrs import define, field

from tests.support.kubernetes.node import Node
from tests.support.procedures.guides import Passage, section
from tests.support.procedures.load import Load
from tests.support.trees import ROOT

REPOSITORY = "registry.example.com/quorate"
APPLYING = "Applying values and upgrading"
_LINKED = {
    "applying-values-and-upgrading": APPLYING,
    "restarting-the-pods": "Restarting the pods",
    "renewing-the-certificate": "Renewing the certificate",
}
"""The procedures that are steps of others, by their anchors."""
_SMALL = {"resources": {"requests": {"cpu": "1m", "memory": "1Mi"}}}
_ONE_MACHINE = {
    "antiAffinity": "preferred",
    "brokers": {**_SMALL, "settings": {"segment_bytes": 8 << 20, "disk_watermarks": [0.97, 0.98, 0.99]}},
    "nameServers": _SMALL,
    "groupAddress": {"haproxy": {**_SMALL, "replicas": 1}},
    "backup": _SMALL,
}
_VOLUMES = 12


def page(heading: str) -> Passage:
    return section("guides/containers.md", heading)


def _merged(values: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    nested = {key: _merged(values.get(key, {}), each) for key, each in changes.items() if isinstance(each, dict)}
    return {**values, **changes, **nested}


@define
class Release:
    """The release `mq`, and its application. Commands run in `folder`."""

    node: Node
    folder: Path
    load: Load
    values: dict[str, Any] = field(factory=dict)
    keys: str | None = None

    def use_checkout(self, checkout: Path) -> None:
        (self.folder / "deploy").unlink(missing_ok=True)
        (self.folder / "deploy").symlink_to(checkout / "deploy")

    def change(self, changes: Mapping[str, Any]) -> None:
        self.values = _merged(self.values, changes)
        (self.folder / "mq.yaml").write_text(yaml.safe_dump(self.values))

    def shell(self, script: str) -> str:
        print(f"{time.strftime('%T', time.gmtime())} $ {script.strip()}", flush=True)
        return self.node.output(script, cwd=self.folder)

    def quorate(self, arguments: str) -> str:
        return self.shell(f"kubectl exec mq-quorate-namesrv-0 -- quorate {arguments}")

    def follow(self, procedure: str | Passage) -> str:
        """Set the values, run the commands and follow the links of a section or step, in order. Return the output."""
        text, output = (page(procedure) if isinstance(procedure, str) else procedure).text, ""
        for found in re.finditer(r"^ *```\w+\n.*?```|\]\(#([\w-]+)\)", text, re.DOTALL | re.MULTILINE):
            for values in Passage(found[0]).blocks("yaml"):
                self.change(yaml.safe_load(values))
            output += "".join(map(self.shell, Passage(found[0]).blocks("sh")))
            if found[1] in _LINKED:
                output += self.follow(_LINKED[found[1]])
        return output

    def create_user(self, name: str = "shop") -> None:
        """Create a user, and restart the application with its keys and the CA."""
        output = self.shell(page("Creating a user").block().replace("create shop", f"create {name}"))
        self.keys = ":".join(re.findall(r'(?m)^(?:access|secret)_key = "(.*)"', output))
        self.quorate(f"acl grant {name} 'Group:billing*' Sub")
        self.restart_application()

    def restart_application(self) -> None:
        self.load.start(keys=self.keys, ca=self.folder / "ca.crt")

    def pods(self) -> dict[str, str]:
        """Return the unique id of each broker's and name server's pod, by name."""
        found = self.node.get("pods --selector quorate/node")["items"]
        return {each["metadata"]["name"]: each["metadata"]["uid"] for each in found}

    def check(self) -> None:
        """Check that the cluster is healthy, that no send has failed, and that every message has arrived."""
        self.load.check()
        self.quorate("status")


@contextmanager
def installed(node: Node, folder: Path, checkout: Path = ROOT, **values: Any) -> Iterator[Release]:
    """Install the chart of `checkout` on empty volumes. At the end, remove it, and keep its logs in `folder`."""
    node.renew_volumes(_VOLUMES)
    try:
        with Load(folder / "load", "mq-quorate-namesrv.shop.svc.cluster.local:9876", prefix=node.prefix) as load:
            release = Release(node, folder, load)
            release.use_checkout(checkout)
            known = yaml.safe_load((checkout / "deploy/helm/quorate/values.yaml").read_text())
            release.change(_merged({key: each for key, each in _ONE_MACHINE.items() if key in known}, values))
            release.follow("Kubernetes")
            yield release
    finally:
        (folder / "objects.txt").write_text(node.run("kubectl get pods,pvc,jobs,events --output wide").stdout)
        node.output("kubectl delete namespace shop --ignore-not-found")
        node.move_pod_logs(folder / "logs")
    failed = [log for log in (folder / "logs").rglob("*.log") if re.search("Traceback|unexpectedly", log.read_text())]
    assert failed == []
