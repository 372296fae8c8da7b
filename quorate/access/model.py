"""Users and their rules, and the evaluation of those rules. The names follow RocketMQ's ACL 2.0."""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, Flag, auto
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Any, Final

from attrs import field, frozen

from quorate import _limits
from quorate.remoting.codes import RETRY_TOPIC_PREFIX

USERS_MAX: Final = _limits.USERS
RULES_PER_USER_MAX: Final = _limits.USER_RULES
SOURCES_PER_RULE_MAX: Final = _limits.RULE_SOURCES
SECRET_LENGTH_MIN: Final = 6
SECRET_LENGTH_MAX: Final = _limits.USER_SECRET_CHARS

_USER_NAME: Final = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.@-]{{0,{_limits.USER_NAME_CHARS - 1}}}")
_RESOURCE_NAME: Final = re.compile(rf"[%|A-Za-z0-9_.-]{{0,{_limits.RULE_RESOURCE_CHARS}}}")


class Action(Flag):
    """What a rule allows or denies. Several actions can be combined with `|`."""

    PUB = auto()
    SUB = auto()
    CREATE = auto()
    UPDATE = auto()
    DELETE = auto()
    GET = auto()
    LIST = auto()
    ALL = PUB | SUB | CREATE | UPDATE | DELETE | GET | LIST


def parse_actions(names: Iterable[str]) -> Action:
    """Combine case-insensitive action names, such as "Pub" or "all", into one `Action`.

    Raises ValueError if a name is unknown or `names` is empty.
    """
    actions = Action(0)
    for name in names:
        action = Action.__members__.get(name.strip().upper())
        if action is None:
            raise ValueError(f"unknown action {name!r}; use {', '.join(map(str.title, Action.__members__))}")
        actions |= action
    if not actions:
        raise ValueError("a rule needs at least one action, such as Pub or Sub")
    return actions


def action_names(actions: Action) -> list[str]:
    """Return RocketMQ's names for `actions`, such as ["Pub", "Sub"] or ["All"]."""
    return ["All"] if actions == Action.ALL else [str(action.name).title() for action in actions]


class Kind(Enum):
    """The type of a resource."""

    TOPIC = "Topic"
    GROUP = "Group"
    CLUSTER = "Cluster"


@frozen
class Resource:
    """The resources that a rule covers: `Topic:orders`, a prefix such as `Topic:orders*` or `Topic:*`, or `*`."""

    kind: Kind | None
    """None stands for resources of every type."""
    name: str
    is_prefix: bool = False

    @classmethod
    def parse(cls, text: str) -> Resource:
        """Parse a resource as `str` formats it. Raises ValueError."""
        if text == "*":
            return cls(None, "", is_prefix=True)
        kind, _, pattern = text.partition(":")
        name = pattern.removesuffix("*")
        if kind.upper() not in Kind.__members__ or not pattern or not _RESOURCE_NAME.fullmatch(name):
            raise ValueError(
                f"invalid resource {text[:200]!r}; use Topic:NAME, Group:NAME or Cluster:NAME, where NAME may end "
                "with *, or use * for everything"
            )
        return cls(Kind[kind.upper()], name, is_prefix=name != pattern)

    def __str__(self) -> str:
        return "*" if self.kind is None else f"{self.kind.value}:{self.name}{'*' if self.is_prefix else ''}"

    def matches(self, kind: Kind, name: str) -> bool:
        if self.kind is None:
            return True
        return self.kind is kind and (name.startswith(self.name) if self.is_prefix else name == self.name)

    @property
    def specificity(self) -> tuple[bool, bool, int]:
        """A sort key that puts `*` first, then prefixes by length, and exact names last."""
        return self.kind is not None, not self.is_prefix, len(self.name)


@lru_cache(maxsize=4_096)
def _network(source: str) -> IPv4Network | IPv6Network:
    """Parse an IP address or CIDR range. Results are cached, because parsing is slow and rules share addresses."""
    return ip_network(source, strict=False)


def _validate_sources(_rule: object, _attribute: object, sources: tuple[str, ...]) -> None:
    if len(sources) > SOURCES_PER_RULE_MAX:
        raise ValueError(f"a rule may have at most {SOURCES_PER_RULE_MAX} source addresses; use CIDR ranges")
    for source in sources:
        try:
            _network(source)
        except ValueError:
            raise ValueError(
                f"invalid source {source[:200]!r}; use an IP address or a range such as 10.0.0.0/8"
            ) from None


@frozen
class Rule:
    """Allows or denies actions on a resource. Raises ValueError for an invalid source address."""

    resource: Resource
    actions: Action
    is_allowed: bool = True
    sources: tuple[str, ...] = field(default=(), validator=_validate_sources)
    """The client addresses or CIDR ranges that the rule applies to. If empty, it applies to all clients."""
    is_default: bool = False
    """Whether RocketMQ's tools list the rule under the policy type Default, not Custom. Decisions ignore this."""

    def __str__(self) -> str:
        text = f"{'Allow' if self.is_allowed else 'Deny'} {','.join(action_names(self.actions))} on {self.resource}"
        return f"{text} from {','.join(self.sources)}" if self.sources else text

    def applies_to(self, host: str) -> bool:
        """Return whether the rule covers a client with the IP address `host`."""
        if not self.sources:
            return True
        try:
            address = ip_address(host)
        except ValueError:
            return not self.is_allowed  # An address that cannot be compared must not gain access.
        if isinstance(address, IPv6Address):
            address = address.ipv4_mapped or address
        return any(address in _network(source) for source in self.sources)


def validate_user_name(name: str) -> None:
    """Raise ValueError if `name` cannot be the name of a user."""
    if not _USER_NAME.fullmatch(name):
        raise ValueError(f"invalid user name {name[:200]!r}; use at most 127 letters, digits and the characters _.@-")


@frozen
class User:
    """An account. Its name is the client's access key. Raises ValueError if a value is invalid."""

    name: str
    secret: str = field(repr=False)
    is_super: bool = False
    """Whether the user is an administrator, who may do everything regardless of rules."""
    is_enabled: bool = True
    rules: tuple[Rule, ...] = ()
    encoded: bytes = field(default=b"", init=False, eq=False, repr=False)
    """The user's entry in a stored access table, or b"" if the user was not read from one."""

    def __attrs_post_init__(self) -> None:
        validate_user_name(self.name)
        if not SECRET_LENGTH_MIN <= len(self.secret) <= SECRET_LENGTH_MAX:
            raise ValueError(
                f"the secret key of user {self.name} must have {SECRET_LENGTH_MIN} to {SECRET_LENGTH_MAX} characters"
            )
        if len(self.rules) > RULES_PER_USER_MAX:
            raise ValueError(f"user {self.name} may have at most {RULES_PER_USER_MAX} rules; use prefixes")

    @property
    def key_id(self) -> int:
        """A number that changes when the secret key does. It is valid only in this process."""
        return hash(self.secret)

    def deciding_rule(self, action: Action, kind: Kind, name: str, host: str) -> Rule | None:
        """Return the most specific rule that covers a single action, or None. Among equally specific rules, Deny
        wins."""
        return deciding_rule(self.rules, action, kind, name, host)


class RuleIndex:
    """Finds the rules that may cover a name, in a time that does not grow with the number of rules."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        self._rules: dict[tuple[str, bool], list[Rule]] = {}
        for rule in rules:
            self._rules.setdefault((rule.resource.name, rule.resource.is_prefix), []).append(rule)
        self._lengths = sorted({len(name) for name, is_prefix in self._rules if is_prefix}, reverse=True)

    def pattern_of(self, name: str) -> tuple[str, bool] | None:
        """Return the most specific (name, is prefix) that matches. Names with one pattern have the same rules."""
        if (name, False) in self._rules:
            return name, False
        for length in self._lengths:
            if (pattern := (name[:length], True)) in self._rules:
                return pattern
        return None

    def rules_of(self, name: str) -> list[Rule]:
        patterns = [(name, False), *((name[:length], True) for length in self._lengths if length <= len(name))]
        return [rule for pattern in patterns for rule in self._rules.get(pattern, ())]


def deciding_rule(rules: Iterable[Rule], action: Action, kind: Kind, name: str, host: str) -> Rule | None:
    """Return the most specific rule that covers a single action, or None. Deny wins a tie."""
    matching = (
        rule for rule in rules if action & rule.actions and rule.resource.matches(kind, name) and rule.applies_to(host)
    )
    return max(matching, key=lambda rule: (rule.resource.specificity, not rule.is_allowed), default=None)


def explicit_denial(rules: Iterable[Rule], action: Action, topic: str, host: str) -> Rule | None:
    """Return the Deny rule that withdraws a right which needs no Allow rule on `topic`, or None.

    Every user may send traces, and a retry topic goes with its consumer group. Default rules do not change that. For a
    retry topic, only a rule that names retry topics does, because `Topic:*` would stop the retries of allowed topics.
    """
    named = RETRY_TOPIC_PREFIX if topic.startswith(RETRY_TOPIC_PREFIX) else ""
    explicit = (rule for rule in rules if not rule.is_default and rule.resource.name.startswith(named))
    rule = deciding_rule(explicit, action, Kind.TOPIC, topic, host)
    return None if rule is None or rule.is_allowed else rule


def rule_document(rule: Rule) -> dict[str, Any]:
    """Return a rule as the CLI and the console show it in JSON."""
    return {
        "decision": "Allow" if rule.is_allowed else "Deny",
        "actions": action_names(rule.actions),
        "resource": str(rule.resource),
        "sources": list(rule.sources),
    }
