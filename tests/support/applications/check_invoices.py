"""The check of the chaos guide's scenario: every accepted order has an invoice."""

import sqlite3

from shop import RUN, check

check({str(order) for (order,) in sqlite3.connect(RUN / "shop.db").execute("SELECT id FROM invoices")})
