"""Identifies the sender of a remoting request by its signature."""

from __future__ import annotations

from typing import Final

from quorate.access.control import BAD_SIGNATURE, AccessControl, Principal
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command
from quorate.remoting.signature import ACCESS_KEY, is_signed_by

NO_KEY: Final = "username cannot be null."
_REQUEST_NAMES: Final = {int(code): code.name for code in RequestCode}


def identify(access: AccessControl, request: Command, host: str) -> Principal | str:
    """Return the user who signed a request from `host`, or an error message. Does not write to the audit log."""
    name = request.ext.get(ACCESS_KEY)
    if not name:
        return NO_KEY
    user = access.user(name)
    # The signature is computed for unknown users too, so that the response time does not reveal them.
    if not is_signed_by(request, "" if user is None else user.secret) or user is None:
        return BAD_SIGNATURE
    return Principal(name, host, False, user.key_id) if access.is_active(user) else f"User:{name} is disabled."


def authenticate(access: AccessControl, request: Command, host: str) -> Principal | str:
    """Return the principal who sent a request, or an error message if authentication fails.

    Failures are written to the audit log. Audit mode only logs failures, so in that mode an anonymous principal is
    returned instead of the error.
    """
    found = identify(access, request, host)
    if isinstance(found, Principal):
        return found
    name = _REQUEST_NAMES.get(request.code, f"request {request.code}")
    return access.reject_unidentified(request.ext.get(ACCESS_KEY, ""), host, found, name)
