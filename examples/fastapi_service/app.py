"""An order service: `uvicorn --factory app:create_app`."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import outbox
import shipping
from database import Database
from events import OrderCancelled, OrderPlaced
from fastapi import APIRouter, FastAPI, HTTPException, Path, Request
from pydantic import BaseModel, Field

import quorate.aio

router = APIRouter()
OrderId = Annotated[int, Path(ge=1, lt=2**63)]


@dataclass(frozen=True)
class Settings:
    namesrv: str = os.environ.get("QUORATE_NAMESRV", "127.0.0.1:9876")
    database: str = "orders.db"
    topic: str = "orders"
    group: str = "shipping"
    backoff: tuple[float, ...] = (1, 5, 30)
    """The seconds before each retry. An event that still fails becomes a dead letter."""
    handle: Callable[[Database, quorate.aio.ReceivedMessage], Awaitable[None]] | None = None
    """Replaces `shipping.handle`."""


class NewOrder(BaseModel):
    item: str = Field(min_length=1, max_length=200)


@asynccontextmanager
async def lifespan(settings: Settings, app: FastAPI) -> AsyncIterator[dict[str, object]]:
    database = Database(settings.database)
    async with (
        quorate.aio.connect(settings.namesrv) as mq,
        mq.subscribe(
            settings.topic,
            group=settings.group,
            start="earliest",
            order_by="key",
            backoff=settings.backoff,
            max_reconsume_times=len(settings.backoff),
        ) as inbox,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(inbox.run_handler(partial(settings.handle or shipping.handle, database), timeout=30))
        relay = tasks.create_task(outbox.relay(database, mq, settings.topic))
        yield {"database": database, "mq": mq, "topic": settings.topic}
        relay.cancel()
        inbox.stop()  # running handlers finish, so a deployment repeats nothing


def create_app(settings: Settings | None = None) -> FastAPI:
    app = FastAPI(lifespan=partial(lifespan, settings or Settings()))
    app.include_router(router)
    return app


@router.post("/orders", status_code=201)
def place_order(new: NewOrder, request: Request) -> dict[str, int]:
    with request.state.database.transaction() as connection:
        order = connection.execute("INSERT INTO orders (item, state) VALUES (?, 'open')", [new.item]).lastrowid
        outbox.add(connection, OrderPlaced(order=order, item=new.item))
    return {"order": order}


@router.delete("/orders/{order}", status_code=204)
def cancel_order(order: OrderId, request: Request) -> None:
    with request.state.database.transaction() as connection:
        statement = "UPDATE orders SET state = 'cancelled' WHERE id = ? AND state = 'open'"
        if not connection.execute(statement, [order]).rowcount:
            raise HTTPException(404, f"There is no open order {order}.")
        outbox.add(connection, OrderCancelled(order=order))


@router.get("/shipments/{order}")
def get_shipment(order: OrderId, request: Request) -> dict[str, str]:
    for item, state in request.state.database.execute("SELECT item, state FROM shipments WHERE order_id = ?", order):
        return {"item": item, "state": state}
    raise HTTPException(404, f"Order {order} has no shipment yet.")


@router.get("/ready", status_code=204)
async def ready(request: Request) -> None:
    if not await request.state.mq.is_ready(request.state.topic, timeout=1):
        raise HTTPException(503, "The message brokers cannot be reached.")
