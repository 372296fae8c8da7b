"""Request signatures, checked against the results of the Java client's hooks."""

from __future__ import annotations

import pytest

from quorate.remoting.command import Command
from quorate.remoting.frames import decode_frame
from quorate.remoting.signature import is_signed_by, sign, signature_of

SEND = {
    "a": "P", "b": "orders", "c": "TBW102", "d": "4", "e": "1", "f": "0", "g": "1700000000000", "h": "0",
    "i": "TAGS\x01订单\x02", "j": "0", "k": "false", "m": "false",
}  # fmt: skip
VECTORS = [
    ({}, b"", "uY8s1pLpG/2IDAqygBdvVAmmKtU="),
    ({"topic": "orders"}, b"", "7nLe3Kd3vv42JI1n1DLp/AQZcDg="),
    ({"topic": "orders", "SecurityToken": "tok"}, b"", "JePvyiPe0EtPz1cLpccuMKa3U/0="),
    (
        {"topic": "orders", "queueId": "3", "consumerGroup": "billing", "commitOffset": "42"},
        b"",
        "Y1+BPLaxivnVJFiwMpFEkWRGgek=",
    ),
    (SEND, b"hello", "HvDu6DoW5JPthQdwzIltPapl674="),
]


def signed(ext: dict[str, str], body: bytes = b"", version: int = 0) -> Command:
    request = Command(code=310, opaque=1, version=version, ext=ext, body=body)
    sign(request, "alice-key", "alice-secret")
    return request


@pytest.mark.parametrize(("ext", "body", "signature"), VECTORS)
def test_signatures_are_those_of_the_java_client(ext: dict[str, str], body: bytes, signature: str) -> None:
    request = signed(ext, body)
    assert request.ext == {**ext, "AccessKey": "alice-key", "Signature": signature}
    assert is_signed_by(request, "alice-secret") and not is_signed_by(request, "another-secret")
    assert signature_of("alice-secret", request.ext, memoryview(body)) == signature


def test_every_field_and_the_body_are_covered() -> None:
    for name in (*SEND, "AccessKey", "Signature", "unknown"):
        request = signed(SEND, b"hello")
        request.ext[name] = "é\ud800"
        assert not is_signed_by(request, "alice-secret"), name
    request = signed(SEND, b"hello")
    request.body = b"other"
    assert not is_signed_by(request, "alice-secret")
    assert not is_signed_by(Command(code=26, opaque=1, ext={"AccessKey": "alice-key"}), "alice-secret")


def test_bare_numbers_are_signed_as_their_text() -> None:
    header = (
        b'{"code":15,"extFields":{"AccessKey":"alice-key","commitOffset":42,"consumerGroup":"billing","queueId":3,'
        b'"topic":"\\u006frders","Signature":"Y1+BPLaxivnVJFiwMpFEkWRGgek="}}'
    )
    assert is_signed_by(decode_frame((0, header, b"")), "alice-secret")


@pytest.mark.parametrize(("version", "is_valid"), [(399, True), (400, False)])
def test_only_old_java_clients_may_leave_one_field_unsigned(version: int, is_valid: bool) -> None:
    request = signed({"topic": "orders"}, version=version)
    request.ext["_UNIQUE_KEY_QUERY"] = "true"
    assert is_signed_by(request, "alice-secret") is is_valid
    assert not is_signed_by(request, "another-secret")
