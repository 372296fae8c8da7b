"""Builds Quorate's access rules from a RocketMQ ACL 1.0 account (`plain_acl.yml`, `mqadmin updateAclConfig`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from quorate.access.model import Action, Kind, Resource, Rule


def rules_of_account(
    default_topic_perm: str | None,
    default_group_perm: str | None,
    topic_perms: Sequence[str] | None,
    group_perms: Sequence[str] | None,
    existing: Sequence[Rule] = (),
) -> tuple[Rule, ...]:
    """Return the rules that allow exactly what an ACL 1.0 account allows. Raises ValueError.

    A permission is PUB, SUB, PUB|SUB or DENY, and the lists hold entries such as "orders=PUB". For an argument that is
    None, the corresponding `existing` rules are kept.
    """
    return (
        *(rule for rule in existing if rule.resource.kind not in (Kind.TOPIC, Kind.GROUP)),
        *_rules_of_kind(Kind.TOPIC, default_topic_perm, topic_perms, existing),
        *_rules_of_kind(Kind.GROUP, default_group_perm, group_perms, existing),
    )


def _rules_of_kind(
    kind: Kind, default_perm: str | None, entries: Sequence[str] | None, existing: Sequence[Rule]
) -> list[Rule]:
    defaults = [rule for rule in existing if rule.resource.kind is kind and rule.is_default]
    named = [rule for rule in existing if rule.resource.kind is kind and not rule.is_default]
    if default_perm is not None:
        defaults = [_rule(Resource(kind, "", is_prefix=True), default_perm, is_default=True)]
    if entries is not None:
        named = list({rule.resource: rule for rule in (_named_rule(kind, entry) for entry in entries)}.values())
    # In ACL 1.0 a named entry replaces the default. Rules apply per action, so what the entry omits must be denied.
    by_default = _actions_of(rule for rule in defaults if rule.is_allowed)
    covered: dict[Resource, Action] = {}
    for rule in named:
        covered[rule.resource] = covered.get(rule.resource, Action(0)) | rule.actions
    denials = [
        Rule(resource, by_default & ~actions, is_allowed=False)
        for resource, actions in covered.items()
        if by_default & ~actions and not resource.is_prefix
    ]
    return [*defaults, *named, *denials]


def _actions_of(rules: Iterable[Rule]) -> Action:
    actions = Action(0)
    for rule in rules:
        actions |= rule.actions
    return actions


def _named_rule(kind: Kind, entry: str) -> Rule:
    name, equals, permission = entry.partition("=")
    if not equals or "*" in name:  # ACL 1.0 has no wildcards, so a name must not turn into a prefix
        raise ValueError(f"invalid entry {entry[:200]!r}; use a full name and a permission, such as orders=PUB")
    return _rule(Resource.parse(f"{kind.value}:{name.strip()}"), permission, is_default=False)


def _rule(resource: Resource, permission: str, *, is_default: bool) -> Rule:
    names = {name.strip() for name in permission.split("|")}
    if names == {"DENY"}:
        return Rule(resource, Action.ALL, is_allowed=False, is_default=is_default)
    if not names <= {"PUB", "SUB"}:
        raise ValueError(f"invalid permission {permission[:200]!r}; use PUB, SUB, PUB|SUB or DENY")
    return Rule(resource, Action(sum(Action[name].value for name in names)), is_default=is_default)
