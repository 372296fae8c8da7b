"""A Quorate cluster that enforces access control, optionally with TLS."""

from __future__ import annotations

import json
import secrets
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness import wire
from benchmarks.harness.clusters import REPOSITORY, QuorateCluster
from benchmarks.harness.generator import Security
from quorate.access.credentials import Credentials, format_credentials
from quorate.runtime.files import RealFiles
from quorate.runtime.tls import certificates

_FILES = RealFiles()
_RULES = (
    ("Topic:load*", ["Pub", "Sub"], "Allow"),
    ("Topic:load_private", ["All"], "Deny"),
    ("Group:quorate_bench*", ["Sub"], "Allow"),
)


class SecuredCluster(QuorateCluster):
    """The default cluster with access control. The load comes from an ordinary user who may use the topics `load*`.

    :param data: parent of the configuration and data directories, which the caller deletes
    :param has_tls: encrypt the load
    :param has_peer_tls: with `has_tls`, also encrypt all traffic between nodes
    """

    def __init__(
        self,
        data: Path,
        options: Sequence[str] = (),
        *,
        has_tls: bool,
        has_peer_tls: bool = True,
        checkout: Path | None = None,
    ) -> None:
        folder = Path(tempfile.mkdtemp(prefix="secured-", dir=data))
        super().__init__(data=data, options=[*options, f"--config={folder / 'cluster.toml'}"], checkout=checkout)
        self.title = "Quorate with TLS" if has_tls else "Quorate with signatures"
        self.admin = wire.Keys("bench-admin", secrets.token_hex(16))
        self._user = wire.Keys("bench-user", secrets.token_hex(16))
        self.security = Security(self._user, str(folder / "ca.crt") if has_tls else None)
        _write_keys(folder / "admin.toml", self.admin)
        config = (REPOSITORY / "cluster.toml").read_text()
        config = config.replace("[cluster]\n", f'[cluster]\nsecret = "{secrets.token_hex(32)}"\n')
        config += '\n[access]\nmode = "enforce"\nadmin_file = "admin.toml"\n'
        if has_tls:
            write_certificates(folder)
            # The harness sets up the cluster over plaintext connections.
            between_nodes = "enforcing" if has_peer_tls else "disabled"
            config += f'\n[tls]\nmode = "permissive"\nbetween_nodes = "{between_nodes}"\n'
            config += 'ca = "ca.crt"\ncert = "node.crt"\nkey = "node.key"\n'
        _FILES.write_atomic(str(folder / "cluster.toml"), config.encode())

    def start(self) -> None:
        """Start the cluster, and create the user for the load.

        :raises wire.Rejected: the user or the rules could not be created
        """
        super().start()
        name, subject = self._user.access_key, f"User:{self._user.access_key}"
        user = {"username": name, "password": self._user.secret_key, "userType": "Normal"}
        entries = [dict(zip(("resource", "actions", "decision"), rule, strict=True)) for rule in _RULES]
        acl = {"subject": subject, "policies": [{"entries": entries}]}
        requests = (wire.AUTH_CREATE_USER, {"username": name}, user), (wire.AUTH_CREATE_ACL, {"subject": subject}, acl)
        with wire.Connection(self.wait_until_healthy().address, 15.0, self.admin) as connection:
            for code, fields, body in requests:
                response = connection.request(code, fields, json.dumps(body).encode())
                if response.code != wire.SUCCESS:
                    raise wire.Rejected(f"creating user {name}", response)


def _write_keys(path: Path, keys: wire.Keys) -> None:
    _FILES.write_atomic(str(path), format_credentials(Credentials(keys.access_key, keys.secret_key)).encode())


def write_certificates(folder: Path) -> None:
    """Write ``ca.crt``, and ``node.crt`` and ``node.key`` for the loopback address."""
    now_ms = int(time.time() * 1000)
    authority, key = certificates.Authority.create(now_ms, 365), certificates.new_key()
    issued = authority.issue("node", key, ["127.0.0.1", "localhost"], now_ms, 365)
    (folder / "ca.crt").write_bytes(certificates.certificates_pem(authority.certificate))
    (folder / "node.crt").write_bytes(certificates.certificates_pem(issued))
    _FILES.write_atomic(str(folder / "node.key"), certificates.key_pem(key))
