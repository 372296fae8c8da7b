"""A transactional outbox: an event is published if, and only if, the transaction that stored it was committed."""

import asyncio
import logging
import sqlite3

from database import Database
from events import Event

import quorate
import quorate.aio

POLL_S = 0.1
RETRY_S = 1.0


def add(connection: sqlite3.Connection, event: Event) -> None:
    """Store an event in the caller's transaction."""
    row = (event.id.hex, f"order-{event.order}", event.model_dump_json())
    connection.execute("INSERT INTO outbox (message_id, order_key, body) VALUES (?, ?, ?)", row)


async def publish(database: Database, mq: quorate.aio.Client, topic: str) -> int:
    """Send the oldest stored events in order, and return their number."""
    query = "SELECT message_id, order_key, body FROM outbox ORDER BY position LIMIT 100"
    rows = await asyncio.to_thread(database.execute, query)
    for message_id, order_key, body in rows:
        # After a crash between these two lines the event is sent again, and the brokers recognise its id.
        await mq.send(topic, body, key=order_key, order_key=order_key, message_id=message_id)
        await asyncio.to_thread(database.execute, "DELETE FROM outbox WHERE message_id = ?", message_id)
    return len(rows)


async def relay(database: Database, mq: quorate.aio.Client, topic: str) -> None:
    """Publish events until cancelled. During an outage they wait in the database."""
    while True:
        try:
            if not await publish(database, mq, topic):
                await asyncio.sleep(POLL_S)
        except (quorate.QuorateError, sqlite3.OperationalError) as error:
            logging.warning("events stay in the outbox: %s", error)
            await asyncio.sleep(RETRY_S)
