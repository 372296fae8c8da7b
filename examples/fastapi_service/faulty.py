"""The service with a new feature, and a bug in it that chaos-faulty.toml finds: it reserves stock for each order."""

import asyncio

import app
import shipping
from database import Database
from events import EVENT, OrderPlaced
from fastapi import FastAPI

import quorate.aio


async def handle(database: Database, message: quorate.aio.ReceivedMessage) -> None:
    await shipping.handle(database, message)
    if isinstance(event := EVENT.validate_json(message.body), OrderPlaced):
        # The bug: a repeated event reserves again. Reserve only in the transaction that inserts the shipment.
        statement = "INSERT INTO reserved VALUES (?, 1) ON CONFLICT (item) DO UPDATE SET quantity = quantity + 1"
        await asyncio.to_thread(database.execute, statement, event.item)


def create_app() -> FastAPI:
    settings = app.Settings(handle=handle)
    Database(settings.database).execute("CREATE TABLE IF NOT EXISTS reserved (item TEXT PRIMARY KEY, quantity INTEGER)")
    return app.create_app(settings)
