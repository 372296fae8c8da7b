"""An order service and its worker in plain threads. SIGTERM stops it; what it is working on gets finished.

python with_threads.py 127.0.0.1:9876
"""

import itertools
import logging
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from bank import CARDS, BankIsBusy, CardRefused, charge

import quorate.blocking


def take_orders(mq: quorate.blocking.Client, closing_time: Event) -> None:
    """Until the shop closes."""
    for number, card in enumerate(itertools.cycle(CARDS)):
        if closing_time.wait(0.02):
            break
        order = f"{os.getpid()}-{number}"
        mq.send("orders", card, key=order)
        logging.info("accepted %s %s", order, card)


def bill(message: quorate.blocking.ReceivedMessage) -> None:
    """Returning acknowledges the message, unless it was given back or rejected."""
    try:
        charge(message.body.decode(), attempt=message.reconsume_times + 1)
    except BankIsBusy:
        message.nak(delay=1)  # again in a second, and a dead letter after two retries
    except CardRefused:
        message.reject()  # a dead letter at once
    else:
        logging.info("billed %s", message.keys[0])


def main(namesrv: str) -> None:
    """Both parts, until SIGTERM."""
    closing_time = Event()
    with quorate.blocking.connect(namesrv) as mq, ThreadPoolExecutor() as threads:
        orders = threads.submit(take_orders, mq, closing_time)
        with mq.subscribe(
            "orders", group="threads", start="earliest", max_reconsume_times=2, stop_on_signals=True
        ) as inbox:
            inbox.run_handler(bill)
        closing_time.set()
        orders.result()


logging.basicConfig(level=logging.INFO, format="%(message)s")
main(*sys.argv[1:])
