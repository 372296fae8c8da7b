"""Bodies are detected and formatted faithfully, and with bounded output."""

from __future__ import annotations

import json
import zlib

import cbor2
import pytest

from quorate.console.message_bodies import FORMATS, SHOWN_CHARACTERS, preview_of, view_of
from quorate.remoting.message import SYSFLAG_COMPRESSED, MessageExt

MIB = 1 << 20


@pytest.mark.parametrize(
    ("body", "detected", "text"),
    [
        (b"", "text", ""),
        (b"42", "text", "42"),
        ("grün\n\u202eab\x1b".encode(), "text", "grün\n\\u202eab\\u001b"),
        (b"{not json", "text", "{not json"),
        (
            b'{"a":1e999,"a" : [],"b":["x\\",:"]}',
            "json",
            '{\n  "a": 1e999,\n  "a": [],\n  "b": [\n    "x\\",:"\n  ]\n}',
        ),
        (
            cbor2.dumps({"a": [-1, 1.5, None, b"\x01"]}),
            "cbor",
            "{\n  \"a\": [\n    -1,\n    1.5,\n    null,\n    h'01'\n  ]\n}",
        ),
        (bytes.fromhex("d8239f6161ff"), "cbor", '35([\n  "a"\n])'),
        (b"\x81", "hex", f"000000  {'81':47}  ."),
        (b"\x80A", "hex", f"000000  {'80 41':47}  .A"),
    ],
)
def test_the_format_is_detected(body: bytes, detected: str, text: str) -> None:
    view = view_of(body)
    assert (view.format, view.text, view.is_truncated) == (detected, text, False)


def test_a_body_that_is_not_in_the_chosen_format_is_shown_in_its_own() -> None:
    assert (view_of(b"hello", "json").format, view_of(b"hello", "json").problem) == (
        "text",
        "The body is not in that format.",
    )
    assert view_of(b"\x01", "cbor").text == "1"


LARGE = {
    "text": b"a" * 4 * MIB,
    "one JSON string": json.dumps(["a" * 4 * MIB]).encode(),
    "many JSON values": b"[" + b"1," * MIB + b"1]",
    "nested JSON": b"[" * MIB + b"]" * MIB,
    "one CBOR string": cbor2.dumps([b"\xff" * 4 * MIB]),
    "nested CBOR": b"\x81" * 4 * MIB + b"\x00",
    "endless CBOR": b"\x9b" + b"\xff" * 8 + b"\x00" * MIB,
}


@pytest.mark.parametrize("name", LARGE)
def test_only_the_beginning_of_a_large_body_is_formatted(name: str) -> None:
    for wanted in ("", *FORMATS):
        view = view_of(LARGE[name], wanted)
        assert view.is_truncated
        assert len(view.text) <= 6 * SHOWN_CHARACTERS


def test_deep_nesting_is_reported() -> None:
    assert "nested more than 64 levels" in view_of(b"[" * 100 + b"]" * 100, "json").problem


def test_a_preview_is_one_short_line() -> None:
    def preview(body: bytes, sys_flag: int = 0) -> str:
        return preview_of(MessageExt(topic="t", body=body, sys_flag=sys_flag))

    assert [preview(b"a\n  b"), preview(b"\x00\xff"), preview("€".encode() * 999)] == ["a b", "00 ff", "€" * 120 + "…"]
    assert preview(zlib.compress(b"abc"), SYSFLAG_COMPRESSED) == "abc"
    assert preview(zlib.compress(bytes(2 * MIB)), SYSFLAG_COMPRESSED).startswith("00 00 ")
    assert preview(b"corrupt", SYSFLAG_COMPRESSED) == "(compressed)"
