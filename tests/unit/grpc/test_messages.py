"""The message classes against the descriptors of Apache's Python client (tests/vectors/grpc_descriptors.json)."""

from __future__ import annotations

import json
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor

from quorate.grpc import messages as pb
from tests.support.trees import TESTS

NEWER_THAN_THE_CLIENT = {"Settings": {"client_properties"}}


def fields_of(message: Descriptor) -> dict[str, str]:
    """Describe each field by everything that decides its encoding and its presence."""
    rows = {}
    for field in message.fields:
        named: Any = field.message_type or field.enum_type
        oneof = field.containing_oneof.name if field.containing_oneof else "-"
        is_list = not field.has_presence if field.message_type else field.default_value == []
        kind = named.full_name if named else field.type
        rows[field.name] = f"{field.number} {kind} {oneof} {'list' if is_list else 'one'}"
    return rows


def recorded() -> Any:
    return json.loads((TESTS / "vectors" / "grpc_descriptors.json").read_text(encoding="utf-8"))


def test_every_message_has_the_fields_of_the_stock_client() -> None:
    theirs = recorded()["messages"]
    for name, message in pb.DESCRIPTOR.message_types_by_name.items():
        ours = fields_of(message)
        assert {field: ours[field] for field in ours.keys() - NEWER_THAN_THE_CLIENT.get(name, set())} == {
            field: row for field, row in theirs[name].items() if "Lite" not in row
        }, name


def test_every_enum_has_the_values_of_the_stock_client() -> None:
    theirs = recorded()["enums"]
    for name in pb.DESCRIPTOR.enum_types_by_name:
        assert theirs[name].items() <= {member.name: member.value for member in getattr(pb, name)}.items(), name


def test_the_classes_are_not_in_the_default_pool() -> None:
    assert pb.DESCRIPTOR.pool is not descriptor_pool.Default()
