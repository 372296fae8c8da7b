"""Runs a Kubernetes cluster of one machine, with a real kubelet, containerd, kube-proxy and CoreDNS. Requires root.

The node has its own user namespace, in which root is an unprivileged user of the machine, and its own network
namespace, which has no link to the outside. It can therefore change no setting of the machine.

Starting it takes a minute. To keep one for several test runs, leave `python -m tests.support.kubernetes.node` running,
and set the variable that it prints.
"""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

from attrs import frozen

from quorate.runtime.faults.namespaces import returning
from tests.support.cluster.harness import wait_for
from tests.support.kubernetes import images

ADDRESS = "10.88.0.1"
"""The node's address, which its pods can reach."""
WITHIN_S = 1200
"""Detects a hang. The longest command waits for a rolling restart."""
KEPT_VARIABLE = "QUORATE_TEST_NODE"
_ROOT_UID = 200_000
_COPIED = (
    *("etcd", "coredns", "kubectl", "kubelet"),
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"),
)
"""Programs that may be installed where the node's root cannot read them."""
PROGRAMS = (*_COPIED, "helm", "containerd", "runc", "iptables", "ip", "openssl", "buildah", "debootstrap", "micromamba")
_STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
}


@frozen
class Node:
    """A running node, whose files are in `folder`."""

    folder: Path

    @property
    def pid(self) -> int:
        """A process in the node's user, mount and network namespaces."""
        return int((self.folder / "pid").read_text())

    @property
    def prefix(self) -> list[str]:
        """The command that runs a program of this machine with the node's network, DNS and kubeconfig."""
        script = f'mount -n --bind {self.folder}/resolv.conf /etc/resolv.conf && exec "$@"'
        variables = [f"KUBECONFIG={self.folder}/kubeconfig", f"KUBECACHEDIR={self.folder}/cache"]
        entering = ["nsenter", f"--target={self.pid}", "--net", "unshare", "--mount"]
        return [*entering, "sh", "-c", script, "sh", "env", *variables]

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Run the block, and the processes that it starts, in the node's network namespace."""
        with returning(), Path(f"/proc/{self.pid}/ns/net").open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            yield

    def run(self, script: str, *, cwd: Path | None = None, given: str = "") -> subprocess.CompletedProcess[str]:
        """Run shell commands, up to the first that fails."""
        command = [*self.prefix, "bash", "-euo", "pipefail", "-c", script]
        return subprocess.run(command, cwd=cwd, input=given, capture_output=True, text=True, timeout=WITHIN_S)

    def output(self, script: str, *, cwd: Path | None = None, given: str = "") -> str:
        ran = self.run(script, cwd=cwd, given=given)
        assert ran.returncode == 0, f"{script}\n{ran.stdout}{ran.stderr}"
        return ran.stdout

    def get(self, what: str) -> Any:
        return json.loads(self.output(f"kubectl get {what} --output json"))

    def load_image(self, name: str) -> None:
        """Give containerd an image that `images` has built."""
        entering = ["nsenter", f"--target={self.pid}", "--user", "--mount", "--net"]
        with images.archive(name).open("rb") as archive:
            subprocess.run([*entering, "ctr", "--namespace=k8s.io", "images", "import", "-"], stdin=archive, check=True)

    def renew_volumes(self, count: int) -> None:
        """Replace all persistent volumes, which must be unused, with empty ones. The node has no provisioner."""
        self.output("kubectl delete persistentvolumes --all --wait=false")
        for path in (self.folder / "volumes").iterdir():
            shutil.rmtree(path)
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        items: list[Any] = [_STORAGE_CLASS]
        for _ in range(count):
            path = self.folder / "volumes" / uuid4().hex
            path.mkdir()
            os.chown(path, _ROOT_UID, _ROOT_UID)
            spec = {
                "capacity": {"storage": "1Ti"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
            }
            items.append(
                {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec}
            )
        self.output(
            "kubectl apply --filename -", given=json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        )

    def volume_of(self, claim: str) -> Path:
        return self.folder / "volumes" / str(self.get(f"persistentvolumeclaim {claim}")["spec"]["volumeName"])

    def move_pod_logs(self, target: Path) -> None:
        """Move the logs of all pods so far to the new directory `target`."""
        kept = self.folder / "log" / "kept"
        kept.mkdir(exist_ok=True)
        shutil.move(kept, target)


@contextmanager
def _user_namespace() -> Iterator[int]:
    """Yield the pid of a process in a new user namespace."""
    command = ["unshare", "--user", "sh", "-c", "echo; read -r _"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{holder.pid}/{name}").write_text(f"0 {_ROOT_UID} 65536")
        yield holder.pid


@contextmanager
def _control_group(name: str) -> Iterator[Path]:
    """Yield a new control group of version 2 that belongs to the node's root."""
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    group = Path(next(fields[1] for fields in mounts if fields[2] == "cgroup2"), name)
    group.mkdir()
    try:
        for path in (group, *(group / f"cgroup.{each}" for each in ("procs", "threads", "subtree_control"))):
            os.chown(path, _ROOT_UID, _ROOT_UID)
        yield group
    finally:
        for folder, _, _ in os.walk(group, topdown=False):
            Path(folder).rmdir()


@contextmanager
def running_node() -> Iterator[Node]:
    """Start a node that has the images of the sandbox and of HAProxy, and remove it at the end."""
    stand_ins = (images.SANDBOX, images.HAPROXY)
    for image in stand_ins:
        images.build_stand_in(image)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="quorate-node-")))
        os.chown(folder, _ROOT_UID, _ROOT_UID)
        folder.chmod(0o755)
        for program in (Path(__file__).with_suffix(".sh"), *map(shutil.which, _COPIED)):
            shutil.copy(str(program), folder)
        group, users = stack.enter_context(_control_group(folder.name)), stack.enter_context(_user_namespace())
        script = (
            f"echo $$ >{group}/cgroup.procs && echo $$ >pid && exec nsenter --target={users} --user "
            f"env -i HOME={folder} PATH={folder}:/usr/sbin:/usr/bin:/sbin:/bin "
            "unshare --mount --net --pid --cgroup --uts --ipc --kill-child --mount-proc "
            f"bash node.sh {ADDRESS} {images.SANDBOX} >node.log 2>&1"
        )
        process = stack.enter_context(subprocess.Popen(["sh", "-c", script], cwd=folder, stdin=subprocess.PIPE))
        node = Node(folder)

        def has_started() -> bool:
            assert process.poll() is None, (folder / "node.log").read_text()
            return (folder / "log" / "kubelet.log").exists()

        wait_for(has_started, WITHIN_S, "the API server", 0.5)
        for image in stand_ins:
            node.load_image(image)
        for event in ("create", "condition=Ready"):
            node.output(f"kubectl wait node/node1 --for {event} --timeout 5m")
        yield node


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with running_node() as kept:
        print(f"export {KEPT_VARIABLE}={kept.folder}", flush=True)
        signal.pause()
