"""Bodies as clients of other languages write them, against what Java's own classes read out of the same text."""

from __future__ import annotations

import json
from typing import Any

import pytest

from quorate.remoting import bodies
from quorate.remoting.errors import BodyError
from quorate.remoting.lenient import text_of
from tests.support.trees import TESTS

VECTORS = TESTS / "vectors"
READS: list[dict[str, str]] = json.loads((VECTORS / "fastjson_reads.json").read_text(encoding="utf-8"))
NAMELESS = {
    "{}",
    '{"clientID":"c","producerDataSet":[null,{"groupName":null}]}',
    '{"consumerGroup":"g","clientId":"c","mqSet":[{"brokerName":"b","topic":"T"},{"queueId":3}]}',
    '{"consumerGroup":"g","clientId":"c","mqSet":[{"brokerName":"b","queueId":null,"topic":null}]}',
}
"""Java reads a name that is missing as null, and fails later; here it is refused at once."""
OVERFLOW = '{"topic":"T","subVersion":99999999999999999999}'
"""Java keeps the lower 64 bits."""
REFUSED = [row for row in READS if "refused" in row or row["text"] in {*NAMELESS, OVERFLOW}]


def comparable(value: Any, java: Any) -> Any:
    """Without the members that Java left out, where ours is the default, and lists in one order: most are sets."""
    if isinstance(value, dict):
        return {key: comparable(value[key], java[key]) for key in value if key in java}
    if isinstance(value, list):
        items = [item for item in value if item is not None]
        of_java = [item for item in java if item is not None]
        return sorted((comparable(*pair) for pair in zip(items, of_java, strict=True)), key=str)
    return value


@pytest.mark.parametrize("row", [row for row in READS if row not in REFUSED], ids=lambda row: row["text"][:70])
def test_input_that_java_accepts_is_read_alike(row: dict[str, str]) -> None:
    kind = getattr(bodies, row["class"])
    java = json.loads(row["read"])
    ours = json.loads(bodies.encode_body(bodies.decode_body(row["text"], kind)))
    assert comparable(ours, java) == comparable(java, java)


@pytest.mark.parametrize("row", REFUSED, ids=lambda row: row["text"][:70])
def test_input_that_java_rejects_is_rejected_with_a_reason(row: dict[str, str]) -> None:
    with pytest.raises(BodyError) as caught:
        bodies.decode_body(row["text"], getattr(bodies, row["class"]))
    assert str(caught.value)


def test_an_ordinal_as_text_is_an_ordinal_and_a_newer_name_stays() -> None:
    text = (
        '{"clientID":"c","consumerDataSet":[{"groupName":"g","consumeFromWhere":"4","messageModel":"LITE_SELECTIVE"}]}'
    )
    (consumer,) = bodies.decode_body(text, bodies.HeartbeatData).consumer_data_set
    assert (consumer.consume_from_where, consumer.message_model) == ("CONSUME_FROM_FIRST_OFFSET", "LITE_SELECTIVE")


@pytest.mark.parametrize("padding", [1, 100_000])
def test_a_json_value_in_a_string_field_keeps_its_nulls(padding: int) -> None:
    assert text_of({"a": None, "b": "x" * padding}) == '{"a":null,"b":"' + "x" * padding + '"}'
