"""The admin file: a node's local credentials file, which defines the first administrator.

Users normally come from the name servers. The users in this file work even if no name server is reachable.

```toml
access_key = "admin"
secret_key = "..."
blocked = ["leaked"]  # optional: users that this node rejects, whatever the name servers say

[[user]]  # optional: more users, for clusters under Apache's name servers
access_key = "billing"
secret_key = "..."
rules = [{ resource = "Topic:orders", actions = ["Pub"], decision = "Allow" }]
```
"""

from __future__ import annotations

from typing import Any, Final

from quorate.access.control import AccessControl, LocalUsers
from quorate.access.credentials import parse_credentials, parse_document
from quorate.access.model import USERS_MAX, User
from quorate.access.table import rule_from_plain
from quorate.runtime.env import Env, Files
from quorate.runtime.files import read_private
from quorate.runtime.logs import Logger

POLL_S: Final = 1.0

_USER_KEYS: Final = ("access_key", "secret_key", "super", "rules")
_RULE_KEYS: Final = ("resource", "actions", "decision", "sourceIps")


def read_admin_file(files: Files, path: str) -> bytes:
    """Return the file's content. Raises ValueError if it is unreadable, or accessible to all users of the machine."""
    try:
        return read_private(files, path)
    except OSError as error:
        advice = "; copy it from another node, or create it" if isinstance(error, FileNotFoundError) else ""
        raise ValueError(f"cannot use the admin file {path}: {error.strerror}{advice}") from None


def parse_admin_file(content: bytes, path: str) -> LocalUsers:
    """Return the administrator and any other users in the `content` of the file at `path`. Raises ValueError."""
    document = parse_document(content, path)
    parse_credentials(document, path)
    try:
        return _local_users(document)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def _local_users(document: dict[str, Any]) -> LocalUsers:
    admin = User(document["access_key"], document["secret_key"], is_super=True)
    users = {admin.name: admin}
    for user in map(_user, _tables(document.get("user", []), "user", _USER_KEYS)):
        if users.setdefault(user.name, user) is not user:
            raise ValueError(f"user {user.name} is defined twice")
    blocked = document.get("blocked", [])
    if not isinstance(blocked, list) or not all(isinstance(name, str) for name in blocked):
        raise ValueError('blocked must be a list of user names, such as ["billing"]')
    if admin.name in blocked:
        raise ValueError(f"the administrator {admin.name} cannot be blocked; change its secret_key instead")
    if max(len(users), len(blocked)) > USERS_MAX:
        raise ValueError(f"the file may name at most {USERS_MAX} users")
    return LocalUsers(users, frozenset(blocked))


def _user(table: dict[str, Any]) -> User:
    name, secret, is_super = table.get("access_key"), table.get("secret_key"), table.get("super", False)
    if not (isinstance(name, str) and isinstance(secret, str) and isinstance(is_super, bool)):
        raise ValueError("each [[user]] needs access_key and secret_key in quotes, and super must be true or false")
    rules = _tables(table.get("rules", []), "rules", _RULE_KEYS)
    return User(name, secret, is_super, rules=tuple(map(rule_from_plain, rules)))


def _tables(value: object, name: str, keys: tuple[str, ...]) -> list[dict[str, Any]]:
    """Validate a list of TOML tables.

    A key that is not in `keys` is an error, because a misspelt restriction would otherwise be silently ignored.
    """
    if not isinstance(value, list) or not all(isinstance(table, dict) for table in value):
        raise ValueError(f"{name} must be a list of tables")
    for key in (key for table in value for key in table if key not in keys):
        raise ValueError(f"unknown key {key[:40]!r} in {name}; the keys are {', '.join(keys)}")
    return value


class AdminFile:
    """Loads the users from a node's local credentials file into `access`. Raises ValueError if the file is unusable."""

    def __init__(self, env: Env, path: str | None, access: AccessControl, log: Logger) -> None:
        if path is None:
            raise ValueError("access control needs an administrator; set admin_file in the [access] table")
        self._env = env
        self._path = path
        self._access = access
        self._log = log
        self._content = read_admin_file(env.files, path)
        access.set_local(parse_admin_file(self._content, path))

    async def run(self) -> None:
        """Reload the file whenever it changes, until cancelled. After an error, the previous users stay in force."""
        logged = None
        while True:
            await self._env.clock.sleep(POLL_S)
            try:
                await self._reload_if_changed()
                logged = None
            except ValueError as error:
                if str(error) != logged:
                    logged = str(error)
                    self._log.error("keeping the previous admin file", reason=logged)

    async def _reload_if_changed(self) -> None:
        content = await self._env.run_in_thread(read_admin_file, self._env.files, self._path)
        if content != self._content:
            local = await self._env.run_in_thread(parse_admin_file, content, self._path)
            self._content = content
            self._access.set_local(local)
            detail = f"reload {self._path}: {len(local.users)} users, {len(local.blocked)} blocked"
            self._access.audit.record("changed", "", "", detail)
