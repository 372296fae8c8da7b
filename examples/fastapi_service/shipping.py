"""The consumer, which keeps a shipment for each order."""

import asyncio

from database import Database
from events import EVENT, OrderCancelled, OrderPlaced

import quorate.aio


async def handle(database: Database, message: quorate.aio.ReceivedMessage) -> None:
    """Apply one event. If this raises, the event is retried, and the later events of its order wait.

    A worker that is killed causes repeats, so both statements are idempotent.
    """
    match EVENT.validate_json(message.body):
        case OrderPlaced(order=order, item=item):
            statement = "INSERT OR IGNORE INTO shipments VALUES (?, ?, 'planned')"
            await asyncio.to_thread(database.execute, statement, order, item)
        case OrderCancelled(order=order):
            # This would change nothing if it overtook the OrderPlaced, and the order would be shipped.
            statement = "UPDATE shipments SET state = 'cancelled' WHERE order_id = ?"
            await asyncio.to_thread(database.execute, statement, order)
