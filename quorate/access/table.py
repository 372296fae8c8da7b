"""The access table: all users of a cluster, which the name servers store and the brokers copy."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import cbor2
from attrs import field, frozen

from quorate.access.model import Resource, Rule, User, action_names, parse_actions


@frozen
class AccessTable:
    """An immutable snapshot of the users and their rules."""

    id: str = ""
    """A random id, assigned at the first change. A name server that has lost its data starts with an empty id."""
    version: int = 0
    """Increases with every change. Versions are comparable only between tables with the same id."""
    users: Mapping[str, User] = field(factory=dict)

    def encode(self) -> bytes:
        """Serialize the table, including the secret keys."""
        users = [
            [user.name, user.secret, user.is_super, user.is_enabled, [rule_to_plain(rule) for rule in user.rules]]
            for user in self.users.values()
        ]
        return cbor2.dumps({"id": self.id, "version": self.version, "users": users})

    @classmethod
    def decode(cls, data: bytes) -> AccessTable:
        """Deserialize the result of `encode`. Raises ValueError."""
        try:
            document = cbor2.loads(data)
            users = {
                name: User(name, secret, bool(is_super), bool(is_enabled), tuple(map(rule_from_plain, rules)))
                for name, secret, is_super, is_enabled, rules in document["users"]
            }
            return cls(str(document["id"]), int(document["version"]), users)
        except (cbor2.CBORDecodeError, LookupError, TypeError, OverflowError):
            raise ValueError("the data is not an access table") from None


def rule_to_plain(rule: Rule) -> dict[str, Any]:
    """Convert a rule to JSON-compatible values, with the field names of RocketMQ's policy entries."""
    return {
        "resource": str(rule.resource),
        "actions": action_names(rule.actions),
        "decision": "Allow" if rule.is_allowed else "Deny",
        "sourceIps": list(rule.sources),
        "policyType": "Default" if rule.is_default else "Custom",
    }


def rule_from_plain(plain: object) -> Rule:
    """Validate and convert the result of `rule_to_plain`. `sourceIps` and `policyType` are optional. Raises
    ValueError."""
    if not isinstance(plain, Mapping) or not isinstance(plain.get("resource"), str):
        raise ValueError('a rule needs a "resource", such as "Topic:orders"')
    return Rule(
        Resource.parse(plain["resource"]),
        parse_actions(_strings(plain, "actions")),
        is_allowed=_choice(plain.get("decision"), "decision", "Allow", "Deny"),
        sources=_strings(plain, "sourceIps"),
        is_default=_choice(plain.get("policyType") or "Custom", "policyType", "Default", "Custom"),
    )


def _strings(plain: Mapping[str, Any], key: str) -> tuple[str, ...]:
    values = plain.get(key) or []
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise ValueError(f'"{key}" of a rule must be a list of strings')
    return tuple(value.strip() for value in values)


def _choice(value: object, key: str, if_true: str, if_false: str) -> bool:
    if not isinstance(value, str) or value.title() not in (if_true, if_false):
        raise ValueError(f'"{key}" of a rule must be "{if_true}" or "{if_false}"')
    return value.title() == if_true
