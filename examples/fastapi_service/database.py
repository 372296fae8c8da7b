"""The service's SQLite database."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item TEXT NOT NULL, state TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS outbox (
    position INTEGER PRIMARY KEY, message_id TEXT NOT NULL, order_key TEXT NOT NULL, body TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS shipments (order_id INTEGER PRIMARY KEY, item TEXT NOT NULL, state TEXT NOT NULL);
"""


class Database:
    """Opens a connection for each transaction, so that any thread can use it. Its calls block."""

    def __init__(self, path: str) -> None:
        self._path = path
        with self.transaction() as connection:
            connection.executescript(SCHEMA)

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(self._path)) as connection, connection:
            yield connection

    def execute(self, statement: str, *parameters: object) -> list[Any]:
        """Run one statement as a transaction, and return its rows."""
        with self.transaction() as connection:
            return connection.execute(statement, parameters).fetchall()
