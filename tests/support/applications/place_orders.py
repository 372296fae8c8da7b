"""The load of the chaos guide's scenario."""

import os

from shop import customers

import quorate.blocking

with quorate.blocking.connect(os.environ["QUORATE_NAMESRV"]) as mq:
    customers(mq)
