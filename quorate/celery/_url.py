"""Reads the broker URL and the TLS options of a kombu connection."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterable
from typing import Any, Final

from kombu.utils.url import as_url, maybe_sanitize_url, parse_url

from quorate.errors import InvalidArgument

SCHEME: Final = "quorate://"
DEFAULT_PORT: Final = 9876
_TLS_FILES: Final = {"ca_certs": "ca", "certfile": "cert", "keyfile": "key"}


def split_url(connection: Any) -> None:
    """Replace the URL in a connection's `hostname` with its parts, as kombu does for other transports.

    A URL with another scheme stays whole, so that the connection's clones are refused too.
    """
    url = connection.hostname or ""
    if url.lower().startswith(SCHEME):
        parts = {name: value for name, value in parse_url(url).items() if value is not None or name == "hostname"}
        params = connection._initial_params
        params |= parts | {"transport": connection.transport_cls}
        connection._init_params(**params)


def url_of(connection: Any, *, is_masked: bool, mask: str) -> str:
    """Return the URL of a connection's current name server."""
    host = connection.hostname or "localhost"
    if "://" in host:
        return str(maybe_sanitize_url(host, mask) if is_masked else host)
    parts = host, connection.port, connection.userid, connection.password, connection.virtual_host
    return str(as_url("quorate", *parts, sanitize=is_masked, mask=mask))


def is_same_broker(first: Any, second: Any) -> bool:
    """Return whether two kombu connections have the same namespace and share a name server."""
    try:
        (namespace, options), (other_namespace, other_options) = settings_of(first), settings_of(second)
    except InvalidArgument:
        return False
    return namespace == other_namespace and not set(options["namesrv"]).isdisjoint(other_options["namesrv"])


def check_schemes(urls: Iterable[str]) -> None:
    """Raise InvalidArgument if a URL is not one of Quorate."""
    for url in urls:
        if "://" in url and not url.lower().startswith(SCHEME):
            raise InvalidArgument(
                f"the broker URL begins with {url.partition('://')[0]}://, but the transport is Quorate's: use only "
                f"{SCHEME} URLs, or replace the setting broker_transport with `import quorate.celery`"
            )


def settings_of(connection: Any) -> tuple[str, dict[str, Any]]:
    """Return the namespace and the arguments of `quorate.connect` for a kombu connection. Raises InvalidArgument.

    All alternative URLs are name servers of one cluster, and the first one has the other settings.
    """
    split_url(connection)
    check_schemes([connection.hostname or "", *connection.alt])
    own = {name: getattr(connection, name) for name in ("hostname", "port", "userid", "password", "virtual_host")}
    urls = [parse_url(url) for url in connection.alt] or [own]
    first = own | {name: value for name, value in urls[0].items() if value}
    namespace = (first["virtual_host"] or "").strip("/") or "celery"
    if not re.fullmatch(r"\w+", namespace, flags=re.ASCII):
        raise InvalidArgument(f"the path of the broker URL may have only letters, digits and _, not {namespace!r}")
    hosts = [(url["hostname"] or "localhost", url["port"] or DEFAULT_PORT) for url in urls]
    tls = first.get("ssl") or connection.ssl
    options = {
        "namesrv": [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in hosts],
        "access_key": first["userid"],
        "secret_key": first["password"],
        "tls": True if tls else None,
    }
    for given, value in tls.items() if isinstance(tls, dict) else ():
        name = given.removeprefix("ssl_")
        if name in _TLS_FILES:
            options[_TLS_FILES[name]] = value
        elif (name, value) not in (("cert_reqs", ssl.CERT_REQUIRED), ("check_hostname", True)):
            raise InvalidArgument(
                f"the TLS option {given}={value} is not supported, and certificates are always verified: "
                "use ssl_ca_certs, ssl_certfile, ssl_keyfile or ssl_cert_reqs=required"
            )
    return namespace, options
