"""The consumer of the chaos guide's scenario: `python worker.py --database FILE`. It bills each order once."""

import os
import sqlite3
import sys

import quorate.blocking

database = sqlite3.connect(sys.argv[2], isolation_level=None, timeout=60)
database.execute("CREATE TABLE IF NOT EXISTS invoices (id INTEGER PRIMARY KEY)")
with (
    quorate.blocking.connect(os.environ["QUORATE_NAMESRV"]) as mq,
    mq.subscribe("orders", group="billing", start="earliest") as inbox,
):
    for message in inbox:
        database.execute("INSERT OR IGNORE INTO invoices VALUES (?)", [int(message.body)])
