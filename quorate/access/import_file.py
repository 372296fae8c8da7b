"""Reads the files that `quorate acl import` accepts: an export, or RocketMQ's `plain_acl.yml`.

The files contain secret keys, so errors give line numbers and do not quote the surrounding text.
"""

from __future__ import annotations

import re
from collections import Counter
from itertools import chain
from typing import Final

import yaml
from attrs import frozen
from yaml import MappingNode, Node, ScalarNode, SequenceNode

from quorate.access.bodies import Export, UserInfo, decode_export
from quorate.access.model import RULES_PER_USER_MAX, USERS_MAX, User, validate_user_name
from quorate.access.plain_acl import rules_of_account
from quorate.access.table import TABLE_BYTES_MAX
from quorate.runtime.system.stdio import decode_text, encoding_of

FILE_BYTES_MAX: Final = 15 * 1024 * 1024
"""A larger import would not fit into one request."""
YAML_CHARS_MAX: Final = 2 * TABLE_BYTES_MAX
YAML_ENTRIES_MAX: Final = 2 * USERS_MAX
"""The limits of a `plain_acl.yml` with its aliases expanded: its text, and the entries of all its lists.

More would not fit into the access table.
"""
_PUNCTUATION_CHARS: Final = 2

_FILE_KEYS: Final = ("accounts", "globalWhiteRemoteAddresses", "dataVersion")
_ACCOUNT_KEYS: Final = (
    *("accessKey", "secretKey", "admin", "whiteRemoteAddress"),
    *("defaultTopicPerm", "defaultGroupPerm", "topicPerms", "groupPerms"),
)
_PERMISSIONS: Final = ("PUB", "SUB", "PUB|SUB", "SUB|PUB", "DENY")
_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


@frozen
class WhiteList:
    """A white list entry of RocketMQ's `plain_acl.yml`.

    White lists are not imported, because they admit clients without a signature.
    """

    user: str | None
    """The account that the entry belongs to, or None for the global white list."""
    addresses: str

    @property
    def source(self) -> str | None:
        """The address pattern in CIDR form, such as 10.1.0.0/16 for 10.1.*.*, or None if it cannot be converted.

        A single IP address is returned unchanged.
        """
        found = re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,3}){0,3})((?:\.\*)*)", self.addresses)
        if found is None or self.addresses.count(".") != 3:
            return None
        wildcards = found[2].count("*")
        return f"{found[1]}{'.0' * wildcards}/{32 - 8 * wildcards}" if wildcards else found[1]


@frozen
class ImportFile:
    """The validated content of a file to import."""

    export: Export
    white_lists: tuple[WhiteList, ...] = ()
    restricted_admins: tuple[str, ...] = ()
    """The `admin` accounts that become ordinary users. RocketMQ enforces their lists, and a superuser has no limits."""


def parse_import(data: bytes) -> ImportFile:
    """Parse and validate the output of `quorate acl export`, or RocketMQ's `plain_acl.yml`. Raises ValueError."""
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"the file is larger than {FILE_BYTES_MAX >> 20} MiB; split it")
    is_exact = encoding_of(data) != "utf-8" or data.lstrip().startswith(b"{")
    text = decode_text(data) if is_exact else data.decode(errors="replace")  # comments are often in GBK
    is_export = text.lstrip().startswith("{") and '"users"' in text
    parsed = ImportFile(decode_export(text.encode())) if is_export else _parse_plain_acl(text)
    for name, count in Counter(user.name for user in parsed.export.users).items():
        if count > 1:
            raise ValueError(f"user {name} occurs {count} times; keep one")
    for user in parsed.export.users:
        if user.secret is not None:
            User(user.name, user.secret, rules=user.rules)  # validates the secret key and the number of rules
    return parsed


def _parse_plain_acl(text: str) -> ImportFile:
    if len(text) > YAML_CHARS_MAX:
        raise ValueError(f"the file is larger than {YAML_CHARS_MAX >> 20} MiB, more than a cluster can store")
    try:
        # Unlike loaded values, nodes keep a secret key such as 0123456 as it was written, and know their line.
        root = yaml.compose(text, yaml.SafeLoader)
    except (yaml.YAMLError, RecursionError, ValueError, OverflowError) as error:
        mark = getattr(error, "problem_mark", None)
        where = "" if mark is None else f"line {mark.line + 1}: "
        raise ValueError(f"{where}invalid YAML; indent with spaces, and put values such as * in quotes") from None
    if not isinstance(root, MappingNode):
        raise ValueError("this is neither an export nor a plain_acl.yml with a list of accounts")
    _check_expanded_size(root)
    fields = _mapping(root, _FILE_KEYS)
    white_lists = [WhiteList(None, each) for each in _texts(fields, "globalWhiteRemoteAddresses") if each]
    users, restricted = [], []
    for node in _items(fields, "accounts", USERS_MAX):
        account = _mapping(node, _ACCOUNT_KEYS)
        users.append(_user(node, account))
        if _is_admin(account) and not users[-1].is_super:
            restricted.append(users[-1].name)
        if addresses := _text(account.get("whiteRemoteAddress"), "whiteRemoteAddress"):
            white_lists.append(WhiteList(users[-1].name, addresses))
    return ImportFile(Export(tuple(users)), tuple(white_lists), tuple(restricted))


def _check_expanded_size(root: Node) -> None:
    """Raise ValueError if the file is too large once each alias is replaced by what it refers to."""
    waiting, chars, entries = [root], 0, 0
    while waiting:
        node = waiting.pop()
        chars += len(node.value) + _PUNCTUATION_CHARS
        if isinstance(node, SequenceNode):
            entries += len(node.value)
            waiting += node.value
        elif isinstance(node, MappingNode):
            waiting += chain.from_iterable(node.value)
        if chars > YAML_CHARS_MAX or entries > YAML_ENTRIES_MAX:
            raise ValueError(
                f"with its aliases expanded, the file has more than {YAML_ENTRIES_MAX} list entries or"
                f" {YAML_CHARS_MAX >> 20} MiB, more than a cluster can store; use prefix rules (`quorate acl grant`)"
            )


def _user(node: Node, account: dict[str, Node]) -> UserInfo:
    name, secret, topic_default, group_default = (
        _text(account.get(key), key) for key in ("accessKey", "secretKey", "defaultTopicPerm", "defaultGroupPerm")
    )
    try:
        validate_user_name(name or "")
    except ValueError:
        raise _error(node, "the account needs an accessKey of letters, digits and the characters _.@-") from None
    if secret is None:
        raise _error(node, f"account {name} has no secretKey")
    topics, groups = _texts(account, "topicPerms"), _texts(account, "groupPerms")
    for permission in (topic_default, group_default, *(entry.partition("=")[2] for entry in (*topics, *groups))):
        if permission and permission.strip() not in _PERMISSIONS:
            advice = f"RocketMQ takes it for DENY, so write DENY to keep that, or one of {', '.join(_PERMISSIONS[:3])}"
            raise _error(node, f"account {name}: invalid permission {permission[:200]!r}; {advice}")
    is_super = _is_admin(account) and not (topics or groups)
    try:
        rules = rules_of_account(topic_default, group_default, topics, groups)
        return UserInfo.of(User(name or "", secret, is_super, rules=rules), with_secret=True)
    except ValueError as error:
        raise _error(node, f"account {name}: {error}") from None


def _is_admin(account: dict[str, Node]) -> bool:
    is_admin = _BOOLEANS.get((_text(account.get("admin"), "admin") or "false").lower())
    if is_admin is None:
        raise _error(account["admin"], "admin must be true or false")
    return is_admin


def _error(node: Node, text: str) -> ValueError:
    return ValueError(f"line {node.start_mark.line + 1}: {text}")


def _is_null(node: Node) -> bool:
    return isinstance(node, ScalarNode) and (node.tag == "tag:yaml.org,2002:null" or not node.value)


def _mapping(node: Node, keys: tuple[str, ...]) -> dict[str, Node]:
    """Return the entries of a YAML mapping, which may have only the given `keys`.

    An unknown key is an error, because ignoring a misspelled key could lose a rule that denies access.
    """
    if not isinstance(node, MappingNode):
        raise _error(node, f"expected keys such as {keys[0]}")
    fields: dict[str, Node] = {}
    for key, value in node.value:
        if key.value not in keys:
            raise _error(key, f"unknown key; the keys here are {', '.join(keys)}")
        if key.value in fields:
            raise _error(key, f"{key.value} occurs twice; is a `-` missing before an account?")
        fields[key.value] = value
    return fields


def _items(fields: dict[str, Node], key: str, limit: int) -> list[Node]:
    node = fields.get(key)
    if node is None or _is_null(node):
        return []
    if not isinstance(node, SequenceNode) or len(node.value) > limit:
        raise _error(node, f"{key} must be a list of at most {limit} entries, each beginning with `- `")
    return [item for item in node.value if not _is_null(item)]


def _text(node: Node | None, key: str) -> str | None:
    if node is None or _is_null(node):
        return None
    if not isinstance(node, ScalarNode) or re.search("[\ud800-\udfff\ufffd]", node.value):
        raise _error(node, f"{key} must be text in UTF-8")
    return str(node.value)


def _texts(fields: dict[str, Node], key: str) -> list[str]:
    return [_text(item, f"each entry of {key}") or "" for item in _items(fields, key, RULES_PER_USER_MAX)]
