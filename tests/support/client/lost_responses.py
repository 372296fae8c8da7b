"""Loses a response on its way to a client, after the server has executed the request."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import trio

from quorate.remoting.command import Command
from quorate.remoting.connection import Asked, Connection


@contextmanager
def losing_response(code: int, *, unless: str = "") -> Iterator[list[Command]]:
    """Lose the response to the first request with `code` and without the field `unless`, and collect that request.

    Fails if the block sends none.
    """
    ask = Connection.ask
    lost: list[Command] = []

    def lossy(connection: Connection, command: Command, event: trio.Event) -> Asked:
        asked = ask(connection, command, event)
        if command.code == code and unless not in command.ext and not lost:
            lost.append(command)
            asked.drop()
        return asked

    with patch.object(Connection, "ask", lossy):
        yield lost
    assert lost, f"no response to request {code} was lost"
