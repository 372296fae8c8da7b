"""States which rights each page and form needs, so that the console offers a user only what the brokers will allow.

This decides nothing: the brokers check every request.
"""

from __future__ import annotations

from typing import Final

from attrs import frozen

from quorate._admin.access import Identity
from quorate._admin.lookup import READER_GROUP
from quorate.access.model import Action, Kind, Resource, Rule, deciding_rule
from quorate.access.table import rule_from_plain
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX

Need = tuple[Action, Kind, str]
"""Any one of the actions on a resource. In its name, `{}` stands for the topic or group that the page is about."""

_FOR_ADMINISTRATORS: Final = ("/access", "/audit", "/chaos")
_READ: Final = Action.SUB | Action.GET
_CLUSTER: Final[Need] = Action.GET, Kind.CLUSTER, ""
_LETTERS: Final[list[Need]] = [
    (Action.SUB, Kind.TOPIC, DLQ_TOPIC_PREFIX + "{}"),
    (Action.SUB, Kind.GROUP, READER_GROUP),
]
NEEDS: Final[dict[str, list[Need]]] = {
    **{path: [_CLUSTER] for path in ("/", "/nodes", "/clients", "/pending")},
    **{path: [] for path in ("/topics", "/groups", "/about")},
    "/cluster/transfer": [(Action.UPDATE, Kind.CLUSTER, "")],
    "/topic": [(_READ | Action.PUB, Kind.TOPIC, "{}")],
    "/topic/send": [(Action.PUB, Kind.TOPIC, "{}")],
    **{path: [(Action.CREATE, Kind.TOPIC, "{}")] for path in ("/topics/create", "/topic/change")},
    **{path: [(Action.DELETE, Kind.TOPIC, "{}")] for path in ("/topic/purge", "/topic/delete")},
    "/messages": [(_READ, Kind.TOPIC, "{}")],
    "/group": [(_READ, Kind.GROUP, "{}")],
    "/group/reset": [(Action.UPDATE, Kind.GROUP, "{}"), _CLUSTER],
    **{path: [(Action.CREATE, Kind.GROUP, "{}"), _CLUSTER] for path in ("/groups/create", "/group/settings")},
    **{path: [(Action.CREATE, Kind.GROUP, "{}")] for path in ("/group/pause", "/group/enable")},
    "/group/delete": [(Action.DELETE, Kind.GROUP, "{}")],
    "/dead-letters": _LETTERS,
    "/dead-letters/resend": [*_LETTERS, (Action.SUB, Kind.GROUP, "{}"), _CLUSTER],
    "/dead-letters/dismiss": [(Action.DELETE, Kind.TOPIC, DLQ_TOPIC_PREFIX + "{}")],
}


@frozen
class Rights:
    """What a user may do, as far as a broker has reported it."""

    is_super: bool
    cluster: str = ""
    rules: tuple[Rule, ...] | None = None
    """None if no rules restrict the user, or if they are unknown."""

    @classmethod
    def of(cls, identity: Identity) -> Rights:
        rules = None if identity.rules is None else tuple(map(rule_from_plain, identity.rules))
        return cls(identity.is_super, identity.cluster, rules)

    def allows(self, path: str, name: str | None) -> bool:
        """Return whether the user may use a page or form for the topic or group `name`, or with None for any."""
        if path in _FOR_ADMINISTRATORS:
            return self.is_super
        if self.rules is None:
            return True
        for actions, kind, pattern in NEEDS[path]:
            if name is None and "{}" in pattern:
                prefix = pattern.removesuffix("{}")
                candidates = [
                    prefix,
                    *(each.name for each in self._granted(actions, kind) if each.name.startswith(prefix)),
                ]
            else:
                candidates = [self.cluster if kind is Kind.CLUSTER else pattern.format(name)]
            if not any(self._has(actions, kind, each) for each in candidates):
                return False
        return True

    def named(self, path: str) -> tuple[list[str], list[str]]:
        """Return the names for which the rules allow the page "/topic" or "/group", and the patterns that do.

        Only a user with Get on the cluster can list topics and groups, so for others the console knows no more.
        """
        ((actions, kind, _),) = NEEDS[path]
        granted = self._granted(actions, kind)
        names = sorted(each.name for each in granted if not each.is_prefix and self._has(actions, kind, each.name))
        return names, sorted(f"{each.name}*" for each in granted if each.is_prefix)

    def _granted(self, actions: Action, kind: Kind) -> set[Resource]:
        rules = (rule for rule in self.rules or () if rule.is_allowed and rule.actions & actions)
        return {rule.resource for rule in rules if rule.resource.kind in (kind, None)}

    def _has(self, actions: Action, kind: Kind, name: str) -> bool:
        if kind is Kind.TOPIC and name.startswith(RETRY_TOPIC_PREFIX):  # a retry topic goes with its consumer group
            kind, name = Kind.GROUP, name.removeprefix(RETRY_TOPIC_PREFIX).partition("+")[0]
        rules = (deciding_rule(self.rules or (), action, kind, name, "") for action in actions)
        return any(rule is not None and rule.is_allowed for rule in rules)
