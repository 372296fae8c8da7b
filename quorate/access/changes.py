"""Changes to the access table. A broker builds them from requests, and the name servers apply them.

Every change is deterministic and idempotent, because `mqadmin` sends the same request to each broker in turn. The
encoded form is stored in the name servers' journal.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from attrs import evolve

from quorate.access.bodies import decode_export, outline_export
from quorate.access.model import USERS_MAX, User
from quorate.access.plain_acl import rules_of_account
from quorate.access.table import TABLE_BYTES_MAX, AccessTable, rule_from_plain
from quorate.remoting.fastjson import DECODE_ERRORS

REPLACED_IDS_MAX: Final = 16
CHANGE_BYTES_MAX: Final = 3 * TABLE_BYTES_MAX
"""Enough to import the largest table, whose JSON is longer than its stored form."""

Users = dict[str, User]


class _Change(msgspec.Struct, frozen=True, tag_field="op"):
    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"  # the fields may hold secret keys


class _UserChange(_Change, frozen=True):
    name: str

    def names(self) -> list[str]:
        return [self.name]

    def existing(self, users: Users) -> User:
        if self.name not in users:
            raise ValueError(f"The user is not exist: {self.name}")  # RocketMQ's text, which people search for
        return users[self.name]


def _updated(user: User | None, name: str, **values: Any) -> User:
    """Return a copy of `user` with its fields set to `values`, or a new user if `user` is None.

    Values that are None are ignored.
    """
    given = {key: value for key, value in values.items() if value is not None}
    if user is not None:
        return evolve(user, **given)
    if "secret" not in given:
        raise ValueError(f"the new user {name} needs a secret key")
    return User(name, **given)


def _flags(secret: str | None, is_super: bool | None, is_enabled: bool | None = None) -> str:
    words = [
        "" if secret is None else "secret key set",
        "" if is_super is None else "Super" if is_super else "Normal",
        "" if is_enabled is None else "enabled" if is_enabled else "disabled",
    ]
    return ", ".join(filter(None, words)) or "no values"


class PutUser(_UserChange, frozen=True, tag="put_user"):
    """Creates a user if `is_new`, and otherwise changes the given values of an existing one."""

    is_new: bool
    secret: str | None
    is_super: bool | None
    is_enabled: bool | None

    def apply(self, users: Users) -> None:
        old = None if self.is_new else self.existing(users)
        user = _updated(old, self.name, secret=self.secret, is_super=self.is_super, is_enabled=self.is_enabled)
        if not self.is_new or self.name not in users:
            users[self.name] = user
        elif evolve(users[self.name], rules=()) != user:
            raise ValueError(f"The user is existed: {self.name}; update it instead")

    def describe(self) -> str:
        verb = "create" if self.is_new else "update"
        return f"{verb} user {self.name}: {_flags(self.secret, self.is_super, self.is_enabled)}"


class DeleteUser(_UserChange, frozen=True, tag="delete_user"):
    """Deletes a user together with its rules."""

    def apply(self, users: Users) -> None:
        users.pop(self.name, None)

    def describe(self) -> str:
        return f"delete user {self.name}"


class PutRules(_UserChange, frozen=True, tag="put_rules"):
    """Adds rules to a user. They replace that user's earlier rules for the same resources."""

    rules: list[dict[str, Any]]

    def apply(self, users: Users) -> None:
        user = self.existing(users)
        added = dict.fromkeys(map(rule_from_plain, self.rules))
        resources = {rule.resource for rule in added}
        kept = (rule for rule in user.rules if rule.resource not in resources)
        users[self.name] = evolve(user, rules=(*kept, *added))

    def describe(self) -> str:
        return f"set rules of user {self.name}: {'; '.join(map(str, map(rule_from_plain, self.rules)))}"


class DeleteRules(_UserChange, frozen=True, tag="delete_rules"):
    """Deletes a user's rules that match both `resource` and `is_default`. A field that is None matches any rule."""

    resource: str | None
    is_default: bool | None

    def apply(self, users: Users) -> None:
        user = users.get(self.name)
        if user is not None:
            kept = (
                rule
                for rule in user.rules
                if self.resource not in (None, str(rule.resource)) or self.is_default not in (None, rule.is_default)
            )
            users[self.name] = evolve(user, rules=tuple(kept))

    def describe(self) -> str:
        return f"delete rules of user {self.name} for {self.resource or 'all resources'}"


class PutAccount(_UserChange, frozen=True, tag="put_account"):
    """Creates or updates a user from an account in RocketMQ's ACL 1.0 format.

    A field that is None leaves the user's current value unchanged.
    """

    secret: str | None
    is_super: bool | None
    permissions: tuple[str | None, str | None, list[str] | None, list[str] | None]
    """The first four arguments of `rules_of_account`."""

    def apply(self, users: Users) -> None:
        old = users.get(self.name)
        rules = rules_of_account(*self.permissions, () if old is None else old.rules)
        users[self.name] = _updated(old, self.name, secret=self.secret, is_super=self.is_super, rules=rules)

    def describe(self) -> str:
        rules = "; ".join(map(str, rules_of_account(*self.permissions)))
        return f"set account {self.name}: {_flags(self.secret, self.is_super)}; {rules or 'no rules'}"


class Import(_Change, frozen=True, tag="import"):
    """Creates or overwrites each user listed in `export`, the output of `quorate.access.bodies.encode_export`."""

    export: str

    def names(self) -> list[str]:
        return outline_export(self.export.encode())[0]

    def apply(self, users: Users) -> None:
        for user in decode_export(self.export.encode()).users:
            values = {"is_super": bool(user.is_super), "is_enabled": user.is_enabled is not False, "rules": user.rules}
            users[user.name] = _updated(users.get(user.name), user.name, secret=user.secret, **values)

    def describe(self) -> str:
        names = self.names()
        return f"import {len(names)} users: {', '.join(names)}"


Change = PutUser | DeleteUser | PutRules | DeleteRules | PutAccount | Import


class Proposal(msgspec.Struct, frozen=True):
    """A broker's request to the name servers to change the access table.

    `user` and `host` say who asked for the change. `table_id` and `table_version` identify the broker's current table.
    """

    change: Change
    user: str
    host: str
    table_id: str
    table_version: int

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes | str) -> Proposal:
        """Deserialize the result of `encode`. Raises ValueError."""
        try:
            return msgspec.json.decode(data, type=cls)
        except DECODE_ERRORS:
            raise ValueError("unknown change of the users; upgrade the name servers") from None

    def applied_to(self, table: AccessTable, new_id: str) -> AccessTable:
        """Return the access table that results from applying this change to `table`. Raises ValueError.

        The result gets the id `new_id` if it is the cluster's first table, or if an import replaces a lost or unrelated
        table.
        """
        is_lost = not table.includes(self.table_id, self.table_version)
        exported_id = outline_export(self.change.export.encode())[1] if isinstance(self.change, Import) else ""
        if is_lost and not exported_id:
            raise ValueError(lost_table_message(table, self.table_id, self.table_version))
        users = dict(table.users)
        self.change.apply(users)
        if len(users) > USERS_MAX:
            raise ValueError(f"a cluster may have at most {USERS_MAX} users")
        if is_lost or not table.includes(exported_id, 0):
            # Brokers may hold any version of the lost table, so only a new id can succeed all of them.
            ids = dict.fromkeys(filter(None, (exported_id, self.table_id, table.id, *table.replaces)))
            return AccessTable(new_id, 1, users, tuple(ids)[:REPLACED_IDS_MAX])
        if users == table.users:
            return table
        return AccessTable(table.id or new_id, table.version + 1, users, table.replaces)


def lost_table_message(on_name_server: AccessTable, table_id: str, version: int) -> str:
    """Return the error message for a name server that lacks a broker's access table.

    `table_id` and `version` identify the broker's table.
    """
    theirs = f"table {on_name_server.id} version {on_name_server.version}" if on_name_server.id else "no users"
    return (
        f"the name server has {theirs}, but the broker has table {table_id} version {version}; if the name servers "
        "have lost data, restore it with `quorate acl export` and `quorate acl import`"
    )
