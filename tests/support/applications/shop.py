"""Small programs for chaos scenarios: `python shop.py FUNCTION`. Each has a bug if the variable FAULTY is set."""

import json
import os
import signal
import sys
import time
from contextlib import suppress
from itertools import count
from pathlib import Path

import quorate.blocking

IS_FAULTY = bool(os.environ.get("FAULTY"))
RUN = Path(os.environ["QUORATE_RUN"])


def orders():
    """Yield order numbers until SIGTERM, which lets the current order finish."""
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    for order in count(1):
        if signals:
            return
        print("accepted", order)
        yield order
        time.sleep(0.2)


def send_until_stored(mq, body):
    while True:
        with suppress(quorate.QuorateError):
            return mq.send("orders", body, timeout=0.5)


def subscribe(mq, **options):
    return mq.subscribe("orders", group="billing", start="earliest", pop=True, **options)


def bill(order):
    (RUN / f"invoice-{order}").write_text("10\n")


def create_topic(mq):
    mq.admin.create_topic("orders")


def customers(mq):
    for order in orders():
        send_until_stored(mq, str(order))


def customers_with_a_bad_message(mq):
    send_until_stored(mq, "not a number")
    customers(mq)


def not_idempotent(mq):
    with subscribe(mq) as inbox:
        for message in inbox:
            with (RUN / f"invoice-{int(message.body)}").open("a" if IS_FAULTY else "w") as invoice:
                invoice.write("10\n")


def never_reconnects(mq):
    while True:
        # A message that is in flight when the only broker dies returns after this time, which `settle` must cover.
        with subscribe(mq, invisible_time=5) as inbox:
            while mq.is_ready("orders", timeout=1):
                for message in inbox.receive_batch(timeout=0.5):
                    bill(int(message.body))
                    message.ack()
        print("the brokers are gone")
        if IS_FAULTY:
            signal.pause()  # like a web server that outlives its consumer


def drops_a_failed_send(mq):
    for order in orders():
        if IS_FAULTY:
            with suppress(quorate.QuorateError):
                mq.send("orders", str(order), timeout=0.5)
        else:
            send_until_stored(mq, str(order))


def hangs_on_a_bad_message(mq):
    with subscribe(mq) as inbox:
        for message in inbox:
            while IS_FAULTY and not message.body.isdigit():
                time.sleep(1)  # retries what can never succeed
            if message.body.isdigit():
                bill(int(message.body))
            else:
                message.reject()


def retries_much_later(mq):
    with mq.subscribe("orders", group="billing", start="earliest") as inbox:
        for message in inbox:
            message.nak(delay=3600)


def check(done):
    lines = (RUN / "logs/customers.log").read_text().splitlines()
    accepted = {line.split()[1] for line in lines if line.startswith("accepted ")}
    if missing := sorted(accepted - done, key=int):
        sys.exit(f"these orders are lost: {' '.join(missing)}")
    assert accepted


if __name__ == "__main__":
    if sys.argv[1] == "all_are_billed":
        check({path.name.removeprefix("invoice-") for path in RUN.glob("invoice-*")})
    elif sys.argv[1] == "all_are_stored":
        check({json.loads(line)["body"] for line in (RUN / "stored.jsonl").read_text().splitlines()})
    else:
        with quorate.blocking.connect(os.environ["QUORATE_NAMESRV"]) as client:
            globals()[sys.argv[1]](client)
