"""The Helm chart: its values, the configuration that it renders, and its life cycle on a real Kubernetes API server."""

from __future__ import annotations

import base64
import json
import re
import subprocess
import time
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from quorate.cluster.config import parse
from quorate.runtime.health import STOP_WAIT_S
from quorate.runtime.tls.certificates import Authority, certificates_pem, hosts_in, is_signed_by, key_pem, new_key
from tests.support.cluster.api_server import api_server, kubectl
from tests.support.cluster.chart import CHART, helm, pod_specs, rendered
from tests.support.cluster.containers import needs
from tests.support.cluster.installation import LAST_RELEASE, RELEASE_0_4, check_out
from tests.support.env import HANG_S
from tests.support.trees import ROOT

pytestmark = [pytest.mark.cluster, needs("helm")]

A, B = {"name": "broker-a", "replicas": 3}, {"name": "broker-b", "replicas": 1}
HOST_OF_B = "mq-quorate-broker-b.shop.svc.cluster.local"
IDS = {"runAsUser", "runAsGroup", "fsGroup"}
each_helm = pytest.mark.parametrize("program", ["helm", pytest.param("helm3", marks=needs("helm3"))])


def test_the_chart_passes_the_linter_and_follows_the_product() -> None:
    linted = helm("lint", "--strict", "--kube-version=1.34.0")
    assert linted.returncode == 0, linted.stdout
    pod = rendered()["StatefulSet", "mq-quorate-broker-a"]["spec"]["template"]["spec"]
    assert pod["containers"][0]["image"] == f"quorate:{version('quorate-mq')}"
    assert pod["terminationGracePeriodSeconds"] > STOP_WAIT_S


def test_settings_reach_the_nodes_and_a_new_group_restarts_no_other_pod() -> None:
    shared = {"settings": {"flush": "sync", "retention_bytes": 50_000_000_000, "disk_watermarks": [0.5, 0.6, 1]}}
    before = rendered(brokers=shared, groups=[A])
    after = rendered(brokers=shared, groups=[{**B, "settings": {"flush": "async", "auto_create_topic": False}}, A])
    config = parse(after["ConfigMap", "mq-quorate-broker-a"]["data"]["cluster.toml"], "chart")
    found = [(group.name, group.flush, group.auto_create_topic, group.retention_bytes) for group in config.groups]
    assert found == [("broker-a", "sync", True, 50_000_000_000), ("broker-b", "async", False, 50_000_000_000)]
    assert config.find("broker-a/n1").name == "n1"  # the directory does not depend on the order of the groups
    for key in before:
        if key[0] in ("StatefulSet", "Deployment"):
            assert before[key] == after[key]


@pytest.mark.parametrize(("mode", "component"), [("haproxy", "haproxy"), ("service", "broker"), ("none", None)])
def test_the_service_of_a_group(mode: str, component: str | None) -> None:
    objects = rendered(groupAddress={"mode": mode}, access={"existingSecret": "a"}, tls={"existingSecret": "b"})
    service = objects.get(("Service", "mq-quorate-broker-a"))
    assert (service and service["spec"]["selector"]["app.kubernetes.io/component"]) == component
    config = parse(objects["ConfigMap", "mq-quorate-broker-a"]["data"]["cluster.toml"], "chart")
    assert (config.groups[0].address is None) == (mode == "none")
    assert not [name for kind, name in objects if kind in ("Job", "Role")]


def directives(haproxy_config: str) -> list[str]:
    """Return the lines of an HAProxy configuration, without comments, indentation and the members' hosts."""
    lines = (re.sub(r"(server n\d) \S+:", r"\1 :", line.strip()) for line in haproxy_config.splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def test_the_charts_haproxy_configuration_is_the_shipped_one_plus_dns_and_a_probe() -> None:
    chart = rendered()["ConfigMap", "mq-quorate-broker-a-haproxy"]["data"]["haproxy.cfg"]
    chart = re.sub(r"(?m)^(resolvers kubernetes|frontend health)\n( .*\n)+", "", chart)
    chart = chart.replace(" resolvers kubernetes init-addr none", "")
    chart = re.sub(r'"\$\{POD_IP}(:\d+)"', r"\1", chart)
    shipped = (ROOT / "deploy/haproxy/haproxy.cfg").read_text()
    shipped = shipped.replace("frontend broker-a", "frontend clients").replace("broker-a-", "")
    assert directives(chart) == directives(shipped)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"groups": [{**A, "replicas": 2}]}, "replicas"),
        ({"groups": [A, A]}, "two Raft groups are called broker-a"),
        ({"groups": [{**A, "name": "namesrv"}]}, "name"),
        ({"groups": [{**A, "name": "a" * 50}]}, "shorten the name"),
        ({"brokers": {"settings": {"flusch": "sync"}}}, "flusch"),
        ({"tls": {"mode": "disabled"}}, "betweenNodes"),
        ({"clusterName": 'a"\n[tls]'}, "clusterName"),
    ],
)
def test_a_mistake_in_the_values_is_rejected(values: dict[str, Any], message: str) -> None:
    ran = helm("template", "--kube-version=1.34.0", "mq", **values)
    assert ran.returncode != 0 and message in ran.stderr


def test_pods_can_leave_their_ids_to_openshift_and_use_a_service_account() -> None:
    backups = {"backup": {"to": "s3://backups/mq"}}
    for pod in pod_specs(rendered(**backups)).values():
        assert pod["securityContext"].keys() >= IDS
    pods = pod_specs(rendered(platformAssignsIds=True, serviceAccountName="bucket", **backups))
    for pod in pods.values():
        assert IDS.isdisjoint(pod["securityContext"]) and pod["securityContext"]["runAsNonRoot"]
    with_account = {name for name, pod in pods.items() if pod.get("serviceAccountName") == "bucket"}
    assert with_account == {"mq-quorate-broker-a", "mq-quorate-namesrv", "mq-quorate-backup"}
    # CRI-O rejects a name without a registry.
    assert pods["mq-quorate-broker-a-haproxy"]["containers"][0]["image"].startswith("docker.io/")


def test_further_volumes_reach_backups_and_restores() -> None:
    volume, mount = {"name": "ca", "configMap": {"name": "ca"}}, {"name": "ca", "mountPath": "/etc/bucket"}
    buckets = {"backup": {"to": "s3://backups/mq"}, "restore": {"from": "s3://backups/mq"}}
    pods = pod_specs(rendered(volumes=[volume], volumeMounts=[mount], **buckets))
    for name, containers in (("backup", "containers"), ("broker-a", "initContainers"), ("namesrv", "initContainers")):
        pod = pods[f"mq-quorate-{name}"]
        assert volume in pod["volumes"] and mount in pod[containers][0]["volumeMounts"]


def test_only_the_pods_of_jobs_get_the_job_annotations() -> None:
    shared = {"inject": "true", "team": "shop"}
    objects = rendered(podAnnotations=shared, jobPodAnnotations={"inject": "false"}, backup={"to": "s3://backups/mq"})
    (job,) = (each for (kind, _), each in objects.items() if kind == "Job")
    for each in (job, objects["CronJob", "mq-quorate-backup"]["spec"]["jobTemplate"]):
        assert each["spec"]["template"]["metadata"]["annotations"] == {**shared, "inject": "false"}
    node = objects["StatefulSet", "mq-quorate-namesrv"]["spec"]["template"]
    assert node["metadata"]["annotations"].items() >= shared.items()


def test_rendering_yields_no_secret_and_always_the_same() -> None:
    objects = rendered()
    assert not [name for kind, name in objects if kind == "Secret"]
    assert objects == rendered()


@pytest.fixture
def cluster(tmp_path: Path, other_ports: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with api_server(tmp_path, other_ports, monkeypatch):
        yield


def stored(kind: str) -> dict[str, Any]:
    items = json.loads(kubectl("get", kind, "--selector=app.kubernetes.io/name=quorate", "--output=json").stdout)
    return {each["metadata"]["name"].removeprefix("mq-quorate-"): each for each in items["items"]}


def secrets(*names: str) -> dict[str, dict[str, bytes]]:
    """Return the data of the Secrets with these names, or else of all."""
    return {
        name: {key: base64.b64decode(text) for key, text in each["data"].items()}
        for name, each in stored("secrets").items()
        if name in names or not names
    }


def patch_secret(name: str, data: dict[str, str]) -> None:
    kubectl("patch", "secret", f"mq-quorate-{name}", f"--patch={json.dumps({'stringData': data})}").check_returncode()


def rotate() -> None:
    authority = Authority.create(int(time.time() * 1000), 3650)
    pems = {"ca.crt": certificates_pem(authority.certificate), "ca.key": key_pem(authority.key)}
    patch_secret("ca", {key: pem.decode() for key, pem in pems.items()})
    patch_secret("access", {"cluster.secret": "rotated", "admin.toml": "rotated"})


def certified_hosts() -> list[str]:
    """Return the hosts of the nodes' certificate, which the present CA must have signed."""
    found = secrets()
    node, authority = map(x509.load_pem_x509_certificate, (found["tls"]["tls.crt"], found["ca"]["ca.crt"]))
    assert is_signed_by(node, [authority]) and found["ca"]["ca.crt"].strip() in found["tls"]["ca.crt"]
    return hosts_in(node)


def succeeds(ran: subprocess.CompletedProcess[str]) -> None:
    assert ran.returncode == 0, ran.stderr


def manage(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([program, *arguments], capture_output=True, text=True, timeout=HANG_S)


@needs("etcd", "kube-apiserver", "kubectl", "openssl", "unshare")
@pytest.mark.usefixtures("cluster")
class TestOnAnApiServer:
    def test_an_upgrade_and_a_reinstallation_keep_the_secrets_and_the_members(self) -> None:
        succeeds(helm("install", "mq"))
        for name, pod in pod_specs(rendered(backup={"to": "s3://backups/mq"})).items():
            claim = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
            pod |= {"volumes": [*pod.get("volumes", ()), claim], "serviceAccountName": "default"}
            document = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": pod}
            succeeds(kubectl("create", "--dry-run=server", "--filename=-", given=document))
        first = secrets("access", "ca")

        succeeds(helm("upgrade", "mq", groups=[A, B]))
        assert secrets("access", "ca") == first and HOST_OF_B in certified_hosts()
        assert {each["metadata"]["generation"] for each in stored("statefulsets").values()} == {1}
        assert stored("jobs,roles,rolebindings,serviceaccounts") == {}

        for values in ({"groups": [{**A, "replicas": 5}]}, {"nameServers": {"replicas": 1}}, {"clusterName": "other"}):
            assert "without risking its data" in helm("upgrade", "mq", **values).stderr

        succeeds(manage("helm", "uninstall", "mq"))
        succeeds(helm("install", "mq"))
        assert secrets("access", "ca") == first

    @each_helm
    def test_a_rollback_after_a_rotation_changes_no_secret(self, program: str) -> None:
        succeeds(helm("install", "mq", program=program, groups=[A, B]))
        rotate()
        succeeds(helm("upgrade", "mq", program=program, groups=[A]))
        rotated = secrets()
        succeeds(manage(program, "rollback", "mq", "1"))
        assert secrets() == rotated and rotated["access"]["cluster.secret"] == b"rotated"
        assert "broker-b" in stored("statefulsets") and HOST_OF_B in certified_hosts()

    @each_helm
    @pytest.mark.parametrize("options", [(), ("--reuse-values",)], ids=["new values", "reused values"])
    def test_an_upgrade_from_the_last_release_keeps_the_secrets(
        self, program: str, options: tuple[str, ...], tmp_path: Path
    ) -> None:
        released = check_out(LAST_RELEASE, tmp_path) / CHART.relative_to(ROOT)
        succeeds(helm("install", "mq", program=program, chart=released))
        first, hosts = secrets("access", "ca"), certified_hosts()
        succeeds(helm("upgrade", *options, "mq", program=program))
        assert secrets("access", "ca") == first and set(certified_hosts()) == set(hosts)

    @each_helm
    def test_an_upgrade_does_not_delete_the_certificate_that_it_names(self, program: str, tmp_path: Path) -> None:
        released = check_out(RELEASE_0_4, tmp_path) / CHART.relative_to(ROOT)
        succeeds(helm("install", "mq", program=program, chart=released))
        first = secrets()
        named = {name: {"existingSecret": f"mq-quorate-{name}"} for name in ("access", "tls")}
        refused = helm("upgrade", "mq", program=program, **named)
        assert secrets() == first
        (step,) = re.findall(r"`kubectl (.*)`", refused.stderr)
        succeeds(kubectl(*step.split()))
        succeeds(helm("upgrade", "mq", program=program, **named))
        assert secrets() == first

    def test_applying_what_was_rendered_keeps_the_secrets(self) -> None:
        def apply(**values: Any) -> None:
            objects = {"apiVersion": "v1", "kind": "List", "items": list(rendered(**values).values())}
            succeeds(kubectl("apply", "--filename=-", given=objects))
            succeeds(kubectl("wait", "jobs", "--all", "--for=condition=Complete", f"--timeout={HANG_S}s"))

        apply()
        rotate()
        rotated = secrets("access", "ca")
        apply(groups=[A, B])
        apply()
        assert secrets("access", "ca") == rotated and HOST_OF_B in certified_hosts()

    def test_a_key_that_does_not_match_the_ca_stops_the_upgrade(self, tmp_path: Path) -> None:
        succeeds(helm("install", "mq"))
        patch_secret("ca", {"ca.key": key_pem(new_key()).decode()})
        before = secrets()
        assert helm("upgrade", "mq", groups=[A, B]).returncode != 0
        assert secrets() == before and "broker-b" not in stored("statefulsets")
        assert (tmp_path / "jobs.log").read_text().startswith("the Secret mq-quorate-ca needs a certificate")
