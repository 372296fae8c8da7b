"""An order service and its worker under trio. SIGTERM stops it; what it is working on gets finished.

python under_trio.py 127.0.0.1:9876
"""

import itertools
import logging
import os
import sys

import trio
from bank import CARDS, BankIsBusy, CardRefused, charge

import quorate


async def take_orders(mq: quorate.Client) -> None:
    """Customers never stop ordering."""
    for number, card in enumerate(itertools.cycle(CARDS)):
        order = f"{os.getpid()}-{number}"
        await mq.send("orders", card, key=order)
        logging.info("accepted %s %s", order, card)
        await trio.sleep(0.02)


async def bill(message: quorate.ReceivedMessage) -> None:
    """Returning acknowledges the message, unless it was given back or rejected."""
    try:
        charge(message.body.decode(), attempt=message.reconsume_times + 1)
    except BankIsBusy:
        message.nak(delay=1)  # again in a second, and a dead letter after two retries
    except CardRefused:
        message.reject()  # a dead letter at once
    else:
        logging.info("billed %s", message.keys[0])


async def main(namesrv: str) -> None:
    """Both parts, until SIGTERM."""
    async with quorate.connect(namesrv) as mq, trio.open_nursery() as nursery:
        nursery.start_soon(take_orders, mq)
        async with mq.subscribe(
            "orders", group="trio", start="earliest", max_reconsume_times=2, stop_on_signals=True
        ) as inbox:
            await inbox.run_handler(bill)
        nursery.cancel_scope.cancel()


logging.basicConfig(level=logging.INFO, format="%(message)s")
trio.run(main, *sys.argv[1:])
