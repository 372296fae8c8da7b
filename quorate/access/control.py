"""Decides whether a user may perform an action. The decisions do not depend on the wire protocol."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from attrs import field, frozen

from quorate.access.audit import AuditLog
from quorate.access.config import AccessMode
from quorate.access.model import Action, Kind, RuleIndex, User, action_names, deciding_rule, explicit_denial
from quorate.access.table import AccessTable, rule_to_plain

DECISIONS_MAX: Final = 50_000
BAD_SIGNATURE: Final = "check signature failed."
"""The message for a wrong signature, and also for an unknown user, so that user names cannot be discovered."""
NAME_LENGTH_MAX: Final = 600
"""No valid topic or group has a longer name. Decisions about longer names are not cached."""


class Principal(NamedTuple):
    """The authenticated sender of a request."""

    user: str
    """The user's name, or "" for a node or a request without a valid signature."""
    host: str
    is_node: bool = False
    """Whether the sender has proved that it knows the cluster secret."""
    key_id: int | None = None
    """The `User.key_id` of the key that signed the request, or None if another node verified the signature."""


@frozen
class LocalUsers:
    """The users that this node's `admin_file` setting defines or blocks.

    The file takes precedence over the user table that the name servers replicate.
    """

    users: Mapping[str, User] = field(factory=dict)
    blocked: frozenset[str] = frozenset()

    def validate_change(self, names: Iterable[str]) -> None:
        """Raise ValueError if any of these users is defined in the node's `admin_file`, and so can be changed only by
        editing that file."""
        for name in names:
            if name in self.users:
                raise ValueError(f"user {name} is defined in the admin file; edit that file on each host instead")


class AccessControl:
    """Holds the users that a node knows, and authorizes their requests.

    `denial` only evaluates a user's access rules. The `check` methods also write to the audit log, and respect `mode`
    (off, audit or enforce). They return an error message if the request must be rejected, and None otherwise.
    """

    def __init__(self, mode: AccessMode, audit: AuditLog) -> None:
        self.mode = mode
        self.is_on = mode is not AccessMode.OFF
        self.audit = audit
        self.local = LocalUsers()
        self.table: AccessTable | None = None
        """The users from the control plane, or None until this node has received or loaded them."""
        self.table_problem: str | None = None
        """Why this node does not follow the name servers' table, or None if there is no such problem."""
        self.version = 0
        """Increases whenever a decision may have changed. Caches of decisions must be dropped when it does."""
        self.on_changed: list[Callable[[], None]] = []
        self._decisions: dict[tuple[Principal, Action, Kind, str], str | None] = {}
        self._indexes: dict[str, RuleIndex] = {}
        self._by_pattern: dict[tuple[object, ...], str | None] = {}
        """Why the names of a rule's pattern are denied, or None. One request may have many new names."""

    def set_table(self, table: AccessTable) -> None:
        self.table = table
        self._changed()

    def set_local(self, local: LocalUsers) -> None:
        self.local = local
        self._changed()

    def _changed(self) -> None:
        self._indexes.clear()
        self._by_pattern.clear()
        self._decisions.clear()
        self.version += 1
        for listener in self.on_changed:
            listener()

    def user(self, name: str) -> User | None:
        """Return the user with this name, even a disabled one, or None if there is none."""
        return self.local.users.get(name) or (None if self.table is None else self.table.users.get(name))

    def is_active(self, user: User) -> bool:
        """Return whether the user is enabled and not blocked on this node."""
        return user.is_enabled and user.name not in self.local.blocked

    def revocation(self, principal: Principal) -> str | None:
        """Return an error message if the user is unknown or disabled, or signed with an old key, else None."""
        user = self.user(principal.user)
        if user is None or not self.is_active(user):
            return f"User:{principal.user} is disabled."
        return None if principal.key_id in (None, user.key_id) else BAD_SIGNATURE

    def is_super(self, principal: Principal) -> bool:
        user = self.user(principal.user)
        return user is not None and user.is_super and self.revocation(principal) is None

    def own_rules(self, principal: Principal) -> list[dict[str, Any]] | None:
        """Return the rules that apply to a principal at its address, or None if no rules restrict it."""
        user = self.user(principal.user)
        if user is None or user.is_super or self.mode is not AccessMode.ENFORCE:
            return None
        return [rule_to_plain(rule) | {"sourceIps": []} for rule in user.rules if rule.applies_to(principal.host)]

    def denial(self, principal: Principal, any_of: Action, kind: Kind, name: str) -> str | None:
        """Return why the principal may perform none of the actions on a resource, or None if one is allowed."""
        key = principal, any_of, kind, name
        try:
            return self._decisions[key]
        except KeyError:
            reason = self._decide(principal, any_of, kind, name)
        if len(name) <= NAME_LENGTH_MAX:
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            self._decisions[key] = reason
        return reason

    def _decide(self, principal: Principal, any_of: Action, kind: Kind, name: str) -> str | None:
        user = self.user(principal.user)
        if user is not None and (reason := self.revocation(principal)) is not None:
            return reason
        if user is not None and user.is_super:
            return None
        index = self._index_of(user)
        key = principal, any_of, kind, index.pattern_of(name)
        if (why := self._by_pattern.get(key, "")) == "":
            rules = [deciding_rule(index.rules_of(name), one, kind, name, principal.host) for one in any_of]
            why = "the decision is deny" if any(rules) else "no matched policies"
            if len(self._by_pattern) >= DECISIONS_MAX:
                self._by_pattern.clear()
            why = self._by_pattern[key] = None if any(rule is not None and rule.is_allowed for rule in rules) else why
        return why and _no_permission(principal, kind, name, why)

    def _index_of(self, user: User | None) -> RuleIndex:
        if user is None:
            return RuleIndex(())
        return self._indexes.get(user.name) or self._indexes.setdefault(user.name, RuleIndex(user.rules))

    def explicit_denial(self, principal: Principal, any_of: Action, topic: str) -> str | None:
        """Like `denial`, for actions on a topic that are allowed unless a rule denies them (`explicit_denial`)."""
        user = self.user(principal.user)
        if user is None or user.is_super:
            return None
        rules = self._index_of(user).rules_of(topic)
        is_denied = all(explicit_denial(rules, one, topic, principal.host) for one in any_of)
        return _no_permission(principal, Kind.TOPIC, topic, "the decision is deny") if is_denied else None

    def check(self, principal: Principal, any_of: Action, kind: Kind, name: str) -> str | None:
        """Check that the principal may perform at least one of the actions on a resource.

        Returns an error message if the request must be rejected, else None.
        """
        if not self.is_on or self._is_already_audited(principal):
            return None
        reason = self.denial(principal, any_of, kind, name)
        return None if reason is None else self.reject(principal, reason, action=any_of)

    def check_super(self, principal: Principal, what: str, *, also_in_audit: bool = False) -> str | None:
        """Check that the principal is an administrator. Return an error message to reject the request, else None.

        `what` names the attempted action for that message, such as "create users".
        """
        if not self.is_on or self.is_super(principal) or (self._is_already_audited(principal) and not also_in_audit):
            return None
        reason = f"User:{principal.user} has no permission to {what} from {principal.host}, only a Super user may."
        return self.reject(principal, reason, also_in_audit=also_in_audit)

    def _is_already_audited(self, principal: Principal) -> bool:
        """Return whether the audit log already has this request, because it failed authentication.

        Only audit mode, which logs failed checks without enforcing them, lets such a request get this far.
        """
        return self.mode is AccessMode.AUDIT and not principal.user

    def reject(
        self, principal: Principal, reason: str, *, action: Action | str = "", also_in_audit: bool = False
    ) -> str | None:
        """Write a failed check to the audit log. Return `reason` if the request must be rejected, else None.

        The request is rejected if access control is enforced or `also_in_audit` is set. `action` is what the principal
        attempted: the missing right, or the name of the request. The log shows it before the reason.
        """
        is_rejected = self.mode is AccessMode.ENFORCE or also_in_audit
        attempted = " or ".join(action_names(action)) if isinstance(action, Action) else action
        detail = f"{attempted}: {reason}" if attempted else reason
        self.audit.record("rejected" if is_rejected else "would_reject", principal.user, principal.host, detail)
        return reason if is_rejected else None

    def reject_unidentified(self, claimed: str, host: str, reason: str, request: str) -> Principal | str:
        """Write a failed authentication to the audit log, under the user name that the request has claimed.

        Returns `reason` if the request must be rejected. Audit mode serves it, and gets an anonymous principal.
        """
        return self.reject(Principal(claimed, host), reason, action=request) or Principal("", host)


def _no_permission(principal: Principal, kind: Kind, name: str, why: str) -> str:
    resource = f"{kind.value}:{name[:NAME_LENGTH_MAX]}"
    return f"User:{principal.user} has no permission to access {resource} from {principal.host}, {why}."
