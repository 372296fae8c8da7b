"""The credentials with which tools on a cluster's own hosts connect to that cluster."""

from __future__ import annotations

from contextlib import suppress

from attrs import evolve

from quorate.access.credentials import (
    ACCESS_KEY_VARIABLE,
    CA_VARIABLE,
    FILE_VARIABLE,
    SECRET_KEY_VARIABLE,
    Credentials,
    load_credentials,
)
from quorate.cluster.config import ClusterConfig, path_for
from quorate.runtime.env import Files
from quorate.runtime.tls.config import ClientTls


def cluster_credentials(files: Files, config: ClusterConfig) -> Credentials:
    """Return an administrator's keys and the TLS settings, read from the files that `config` names.

    Files that this process cannot read are skipped.
    """
    nodes = [node.name for node in config.nodes()]
    admin = Credentials()
    if config.access is not None and config.access.admin_file and config.access_mode != "off":
        path = config.access.admin_file
        if (node := _first_with_file(files, path, nodes)) is not None:
            with suppress(ValueError):  # the nodes report an invalid admin file themselves
                admin = load_credentials(files, path_for(path, node))
    tls = config.tls
    if tls is None or tls.mode == "disabled" or (node := _first_with_file(files, tls.ca, nodes)) is None:
        return evolve(admin, tls=None)
    client = evolve(admin.tls or ClientTls(), ca=path_for(tls.ca, node))
    is_certificate_missing = tls.client_certificates == "required" and client.cert is None
    if is_certificate_missing and (node := _first_with_file(files, tls.key, nodes)) is not None:
        client = evolve(client, cert=path_for(tls.cert, node), key=path_for(tls.key, node))
    return evolve(admin, tls=client)


def credential_variables(credentials: Credentials) -> dict[str, str | None]:
    """Return the environment variables that give a client these keys and this CA. None means unset."""
    return {
        ACCESS_KEY_VARIABLE: credentials.access_key,
        SECRET_KEY_VARIABLE: credentials.secret_key,
        CA_VARIABLE: None if credentials.tls is None else credentials.tls.ca,
        FILE_VARIABLE: None,
    }


def _first_with_file(files: Files, path: str, nodes: list[str]) -> str | None:
    """Return the first node whose file is readable on this host, or None.

    A node's file is `path` with `{node}` replaced by the node's name.
    """
    for node in nodes:
        with suppress(OSError):
            files.read_bytes(path_for(path, node))
            return node
    return None
