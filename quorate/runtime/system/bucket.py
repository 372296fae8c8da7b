"""Blocking access to the objects under one prefix of an S3 bucket, through the optional library obstore."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final, NamedTuple

SCHEME: Final = "s3://"
INSTANCE_CREDENTIALS: Final = "QUORATE_S3_INSTANCE_CREDENTIALS"
"""With this variable set to 1, the library may ask the platform for keys, also at a cloud's metadata address."""
_KEYS: Final = {"access_key_id": "AWS_ACCESS_KEY_ID", "secret_access_key": "AWS_SECRET_ACCESS_KEY"}
_SETTINGS: Final = {**_KEYS, "session_token": "AWS_SESSION_TOKEN", "region": "AWS_REGION"}
_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_TIMEOUTS: Final = {"connect_timeout": "10s", "read_timeout": "600s", "timeout": "600s"}
"""An object can be a whole log segment, and is transferred in one request."""
_RETRIES: Final = 5
_URL: Final = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]{1,254})((?:/[A-Za-z0-9_][A-Za-z0-9._=@+-]*)*)/*")


class BucketError(Exception):
    """A request to the object store failed. The message names the object and the cause."""


class BucketUnusable(BucketError):
    """The URL or the variables are wrong, or the library is missing. No request was sent."""


class StoredObject(NamedTuple):
    nbytes: int
    modified_s: float
    """The time of the upload, on the object store's clock."""


class Bucket:
    """The objects under the URL `s3://bucket/prefix`. Keys are relative to it. Every method raises BucketError."""

    def __init__(self, url: str, environment: Mapping[str, str]) -> None:
        found = _URL.fullmatch(url)
        if found is None:
            raise BucketUnusable(f"{url} is not a URL such as s3://bucket/prefix, of letters, digits and ._-")
        try:
            from obstore.store import S3Store
        except ImportError:
            raise BucketUnusable(f"{url} needs the library obstore; install Quorate with its extra `s3`") from None
        self.url = url.rstrip("/")
        config: Any = _config_of(environment)
        self._endpoint = config.get("endpoint", "Amazon S3")
        options: Any = {**_TIMEOUTS, "allow_http": self._endpoint.startswith("http://")}
        retries: Any = {"max_retries": _RETRIES, "retry_timeout": timedelta(minutes=1)}
        with self._explained("open", ""):
            self._store = S3Store(
                found[1], prefix=found[2][1:] or None, config=config, client_options=options, retry_config=retries
            )

    def objects(self, folder: str) -> dict[str, StoredObject]:
        """Return the objects whose keys begin with `folder` and a slash."""
        with self._explained("list", folder):
            rows = (row for page in self._store.list(folder, chunk_size=1000) for row in page)
            return {row["path"]: StoredObject(row["size"], row["last_modified"].timestamp()) for row in rows}

    def get(self, key: str) -> memoryview:
        with self._explained("read", key):
            return memoryview(self._store.get(key).bytes())

    def put(self, key: str, data: bytes | bytearray) -> None:
        """Store an object in one request, so that an interrupted upload leaves nothing behind."""
        with self._explained("write", key):
            self._store.put(key, memoryview(data), use_multipart=False)

    def delete(self, key: str) -> None:
        with self._explained("delete", key):
            self._store.delete(key)

    @contextmanager
    def _explained(self, verb: str, key: str) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            raise BucketError(f"cannot {verb} {self.url}/{key} at {self._endpoint}: {_cause_of(error)}") from None


def _config_of(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the library's settings. Values are stripped, because secrets made from files end in a newline."""
    values = {name: value.strip() for name, value in environment.items() if name.startswith("AWS_")}
    config = {key: values[name] for key, name in _SETTINGS.items() if values.get(name)}
    if not _KEYS.keys() <= config.keys() and environment.get(INSTANCE_CREDENTIALS) != "1":
        raise BucketUnusable(
            f"set {' and '.join(_KEYS.values())}, or {INSTANCE_CREDENTIALS}=1 to use the role of this host or pod"
        )
    for name, value in values.items():
        if name in _SETTINGS.values() and not re.fullmatch("[!-~]*", value):
            raise BucketUnusable(f"{name} has a space or another character that is not printable ASCII")
    for name in filter(values.get, _ENDPOINTS):
        if not re.fullmatch(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:]+\])(:[0-9]{1,5})?(/[\w./-]*)?", values[name]):
            raise BucketUnusable(f"{name} must be a URL such as https://s3.example.com:9000")
        return {**config, "endpoint": values[name]}
    return config


def _cause_of(error: Exception) -> str:
    """Shorten the library's error, which spans many lines, to its cause and what to check."""
    text = str(error)
    code = re.search(r"<Code>(\w+)</Code>", text)
    if code is not None and code[1] == "NoSuchBucket":
        return "the bucket does not exist; create it first"
    if isinstance(error, FileNotFoundError):
        return "it does not exist"
    if re.search(r"\b40[13] (Forbidden|Unauthorized)", text):
        return f"{code[1] if code else 'access is denied'}; check {' and '.join(_KEYS.values())}, and their rights"
    if "builder error" in text:
        return "the HTTP client does not start; install the system's CA certificates, which it needs also for http://"
    detail = re.findall(r'message: "([^"]+)"', text)
    cause = code[1] if code else detail[-1] if detail else text.partition("\n")[0]
    return f"{cause[:300]}; check AWS_ENDPOINT_URL and AWS_REGION, and that the object store is running"
