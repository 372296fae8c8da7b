"""Creates the release's Secrets that are missing, and renews the nodes' certificate. It runs in a Job.

This script is part of the chart and not of the image, because `image.tag` may name the previous release. Its argument
is the JSON object that templates/secrets.yaml builds.
"""

import json
import os
import ssl
import sys
import time
from base64 import b64decode, b64encode
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from secrets import token_hex
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

# This import path works in the previous release too.
from quorate.runtime.certificates import Authority, certificates_pem, hosts_in, key_pem, new_key

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
AUTHORITY_DAYS = 3650
TLS = "kubernetes.io/tls"
KEPT = {
    "helm.sh/resource-policy": "keep",
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}
"""Without these annotations, an upgrade from 0.4.0 would delete the Secrets, because the chart no longer has them."""

Data = dict[str, bytes]


class Secrets:
    """The Secrets of the release's namespace."""

    def __init__(self, namespace: str, labels: dict[str, str]) -> None:
        self._path = f"/api/v1/namespaces/{namespace}/secrets"
        self._labels = labels
        # The default context verifies strictly, which the CAs of older Kubernetes clusters do not pass.
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.load_verify_locations(ACCOUNT / "ca.crt")

    def ensure(self, name: str, initial: Data, kind: str = "Opaque") -> Data:
        """Create the Secret unless it exists, and return its data."""
        metadata = {"name": name, "labels": self._labels}
        self._request("POST", name, {"metadata": metadata, "type": kind, "data": _encoded(initial)})
        if kind != TLS:
            return self.patch(name, {})
        # A certificate is replaced next, so it must be ours. An empty patch reads it without a further right.
        found = self._request("PATCH", name, {})
        if not self._labels.items() <= found["metadata"].get("labels", {}).items():
            sys.exit(f"the Secret {name} lacks this release's labels, and is unchanged; name it in tls.existingSecret")
        return _data_of(found)

    def patch(self, name: str, changes: Data) -> Data:
        """Set these keys, mark the Secret as kept, and return its data."""
        return _data_of(self._request("PATCH", name, {"metadata": {"annotations": KEPT}, "data": _encoded(changes)}))

    def _request(self, method: str, name: str, body: Any) -> Any:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        path, content = (self._path, "json") if method == "POST" else (f"{self._path}/{name}", "merge-patch+json")
        token = (ACCOUNT / "token").read_text().strip()
        headers = {"Authorization": f"Bearer {token}", "Content-Type": f"application/{content}"}
        try:
            with closing(HTTPSConnection(host, port, timeout=30, context=self._context)) as connection:
                connection.request(method, path, json.dumps(body), headers)
                response = connection.getresponse()
                text = response.read().decode()
        except OSError as error:
            sys.exit(f"cannot reach the Kubernetes API at {host} port {port}: {error}; check the network policies")
        if response.status >= HTTPStatus.MULTIPLE_CHOICES and (method, response.status) != (
            "POST",
            HTTPStatus.CONFLICT,
        ):
            sys.exit(f"cannot write the Secret {name}: {text}")
        return json.loads(text)


def _encoded(data: Data) -> dict[str, str]:
    return {key: b64encode(value).decode() for key, value in data.items()}


def _data_of(secret: Any) -> Data:
    return {key: b64decode(text) for key, text in secret.get("data", {}).items()}


def ensure_access(secrets: Secrets, name: str) -> None:
    admin = f'access_key = "administrator"\nsecret_key = "{token_hex(24)}"\n'
    secrets.ensure(name, {"cluster.secret": token_hex(32).encode(), "admin.toml": admin.encode()})


def renew_certificate(secrets: Secrets, name: str, ca_name: str, hosts: list[str], days: int) -> None:
    now_ms, key = int(time.time() * 1000), new_key()
    new = Authority.create(now_ms, AUTHORITY_DAYS)
    ca = secrets.ensure(ca_name, {"ca.crt": certificates_pem(new.certificate), "ca.key": key_pem(new.key)})
    try:
        authority = Authority(x509.load_pem_x509_certificate(ca["ca.crt"]), load_pem_private_key(ca["ca.key"], None))
        if authority.certificate.public_key() != authority.key.public_key():
            raise ValueError("the key belongs to another certificate")
    except (KeyError, TypeError, ValueError) as error:
        sys.exit(f"the Secret {ca_name} needs a certificate in ca.crt, and its unencrypted key in ca.key: {error}")
    if (end := authority.certificate.not_valid_after_utc).timestamp() * 1000 <= now_ms:
        sys.exit(
            f"the CA in the Secret {ca_name} expired on {end:%Y-%m-%d}; put a new one in ca.crt and ca.key, or delete "
            "that Secret to have one generated. Then upgrade again, and give the new ca.crt to the clients"
        )
    # The key alternate.crt exists only while the authority is being replaced.
    trusted = ca["ca.crt"].strip() + b"\n" + ca.get("alternate.crt", b"")

    def issued(names: list[str]) -> Data:
        certificate = authority.issue(name, key, names, now_ms, days)
        return {"ca.crt": trusted, "tls.crt": certificates_pem(certificate), "tls.key": key_pem(key)}

    stored = secrets.ensure(name, issued(hosts), TLS)
    # A rollback leaves the certificate as it is, so it must stay valid for the Raft groups of earlier revisions.
    earlier = hosts_in(x509.load_pem_x509_certificate(stored["tls.crt"]))
    secrets.patch(name, issued(sorted({*hosts, *earlier})))


if __name__ == "__main__":
    wanted = json.loads(sys.argv[1])
    release = Secrets(wanted["namespace"], wanted["labels"])
    if "access" in wanted:
        ensure_access(release, wanted["access"])
    if "tls" in wanted:
        renew_certificate(release, wanted["tls"], wanted["ca"], wanted["hosts"], wanted["days"])
