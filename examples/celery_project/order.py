"""Places an order: python order.py ORDER PRICE_IN_CENTS..."""

import sys

from shop import add_up, write_receipt

order, *prices = sys.argv[1:]
(add_up.s([int(price) for price in prices]) | write_receipt.s(order)).delay()
