"""The variables, certificates, retries and error messages of a bucket, against a mock of S3."""

from __future__ import annotations

import os
import ssl

import pytest

from quorate.runtime.system.bucket import INSTANCE_CREDENTIALS, Bucket, BucketError, BucketUnusable
from tests.support.certificates import Certificates
from tests.support.object_store import BUCKET, DISCONNECT, SLOW_DOWN, mock_store


@pytest.fixture
def store():
    with mock_store() as started:
        yield started


@pytest.fixture
def opened(monkeypatch):
    """Opens the bucket as a command does, with these variables in the environment of the process."""

    def open_bucket(variables):
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return Bucket(BUCKET, os.environ)

    return open_bucket


@pytest.fixture
def pauses_s(monkeypatch):
    """Records the waits between retries instead of waiting, and leaves out the library's own retries."""
    pauses_s = []
    monkeypatch.setattr("time.sleep", pauses_s.append)
    monkeypatch.setattr("quorate.runtime.system.bucket._QUICK_RETRIES", {"max_retries": 0})
    return pauses_s


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL_S3", " {}\n"),
        ("AWS_ENDPOINT_URL_S3", ""),
        ("AWS_SESSION_TOKEN", "\n"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "false\n"),
    ],
)
def test_variables_are_stripped_and_empty_ones_are_unset(store, opened, name, value):
    value = value.format(store.endpoint)
    opened({**store.variables, name: value}).put("key", b"data")
    assert (list(store.objects), os.environ[name]) == (["key"], value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:99999"),
        ("AWS_ENDPOINT_URL", "http://[:::1]:9000"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.256:9000"),
        ("AWS_DEFAULT_REGION", "us\neast"),
        ("AWS_CA_BUNDLE", f"{__file__}.missing"),
        ("AWS_CA_BUNDLE", __file__),
    ],
    ids=["port", "IPv6", "IPv4", "region", "missing file", "not PEM"],
)
def test_an_unusable_variable_is_named(store, opened, name, value):
    with pytest.raises(BucketUnusable, match=name):
        opened({**store.variables, name: value})


@pytest.mark.parametrize(
    "names",
    [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ],
)
def test_the_variables_of_a_role_reach_the_library_without_empty_keys(opened, monkeypatch, names):
    seen = {}
    # The real class would ask the platform for keys.
    monkeypatch.setattr("obstore.store.S3Store", lambda *_, **__: seen.update(os.environ))
    opened({INSTANCE_CREDENTIALS: "1\n", "AWS_ACCESS_KEY_ID": "", **dict.fromkeys(names, "value\n")})
    assert {name: seen[name] for name in seen if name.startswith("AWS_")} == dict.fromkeys(names, "value")


def test_a_private_ca_is_trusted_only_through_the_bundle(tmp_path, opened, pauses_s):
    certificates, tls = Certificates(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*certificates.issue("store"))
    with mock_store(tls) as store:
        with pytest.raises(BucketError, match=r"certificate is not accepted \(UnknownIssuer\).*AWS_CA_BUNDLE"):
            opened(store.variables).put("key", b"data")
        opened({**store.variables, "AWS_CA_BUNDLE": f"{certificates.ca}\n"}).put("key", b"data")
        assert (list(store.objects), pauses_s) == (["key"], [])


@pytest.mark.parametrize(
    "refusal",
    [
        SLOW_DOWN,
        DISCONNECT,
        (400, "RequestTimeout", "The connection was idle."),
        (409, "OperationAborted", "Another operation on this object is in progress."),
    ],
)
def test_every_kind_of_request_outlasts_a_temporary_failure(store, opened, pauses_s, refusal):
    bucket = opened(store.variables)
    assert bucket.objects("folder") == {}
    refusals = [None, refusal, refusal] * 4
    store.refusal = lambda _method, _key: refusals.pop()
    bucket.put("folder/key", b"data")
    assert (list(bucket.objects("folder")), bucket.get("folder/key")) == (["folder/key"], b"data")
    bucket.delete("folder/key")
    assert (store.objects, len(pauses_s)) == ({}, 8)


@pytest.mark.parametrize(
    ("refusal", "advice", "waited_s"),
    [
        (SLOW_DOWN, "try again later", 60),
        ((403, "RequestTimeTooSkewed", "The times differ."), "check the clock", 0),
        ((403, "InvalidObjectState", "The object is archived."), "restore the object", 0),
        ((400, "ExpiredToken", "The token has expired."), "renew the keys", 0),
        ((403, "AccessDenied", "No right to kms:Decrypt"), "check AWS_ACCESS_KEY_ID", 0),
    ],
)
def test_a_lasting_failure_has_the_message_of_the_store_and_advice(store, opened, pauses_s, refusal, advice, waited_s):
    store.refusal = lambda _method, _key: refusal
    with pytest.raises(BucketError) as raised:
        opened(store.variables).get("key")
    assert f"{BUCKET}/key at {store.endpoint}: {refusal[1]} ({refusal[2]}); {advice}" in str(raised.value)
    assert sum(pauses_s) == waited_s


def test_deleting_from_a_missing_bucket_fails(store, opened):
    store.refusal = lambda _method, _key: (404, "NoSuchBucket", "The bucket does not exist.")
    with pytest.raises(BucketError, match="cannot delete"):
        opened(store.variables).delete("key")


def test_deleting_a_missing_object_succeeds_in_a_store_that_reports_it(store, opened):
    refusals = [(404, "NoSuchKey", "The key does not exist.")]
    store.refusal = lambda method, _key: refusals.pop() if method == "DELETE" else None
    opened(store.variables).delete("key")
    assert refusals == []
