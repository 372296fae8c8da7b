"""An order service in FastAPI. Its worker runs beside it, in the same event loop.

NAMESRV=127.0.0.1:9876 uvicorn in_fastapi:app
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bank import BankIsBusy, CardRefused, charge
from fastapi import FastAPI, Request
from pydantic import BaseModel

import quorate.aio

logging.basicConfig(level=logging.INFO, format="%(message)s")


class Order(BaseModel):
    """What customers post."""

    number: str
    card: str


async def bill(message: quorate.aio.ReceivedMessage) -> None:
    """Returning acknowledges the message, unless it was given back or rejected."""
    try:
        charge(message.body.decode(), attempt=message.reconsume_times + 1)
    except BankIsBusy:
        message.nak(delay=1)  # again in a second, and a dead letter after two retries
    except CardRefused:
        message.reject()  # a dead letter at once
    else:
        logging.info("billed %s", message.keys[0])


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, quorate.aio.Client]]:
    """The client lives as long as the application. What the worker is working on at the end gets finished."""
    async with (
        quorate.aio.connect(os.environ["NAMESRV"]) as mq,
        mq.subscribe("orders", group="fastapi", start="earliest", max_reconsume_times=2) as inbox,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(inbox.run_handler(bill))
        yield {"mq": mq}
        inbox.stop()


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=201)
async def take_order(order: Order, request: Request) -> None:
    """Answers when the order is safe."""
    await request.state.mq.send("orders", order.card, key=order.number)
