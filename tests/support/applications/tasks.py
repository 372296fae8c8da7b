"""A Celery project for chaos scenarios. If the variable FAULTY is set, it acknowledges a task before it runs."""

import os
import time

from celery import Celery
from shop import IS_FAULTY, bill, orders

import quorate.celery  # noqa: F401

app = Celery("tasks", broker=f"quorate://{os.environ['QUORATE_NAMESRV']}/shop")
app.conf.task_acks_late = not IS_FAULTY


@app.task(name="bill")
def bill_slowly(order):
    time.sleep(2)  # orders come ten times as often, so a kill always interrupts some
    bill(order)


if __name__ == "__main__":
    for each in orders():
        bill_slowly.delay(each)
