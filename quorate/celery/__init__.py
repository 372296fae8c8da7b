"""A Celery (kombu) transport. docs/guides/celery.md is its manual.

```python
import quorate.celery

app.conf.broker_url = "quorate://127.0.0.1:9876"
```

    _transport.py   kombu's transport: the client of one connection, and the worker's event loop
    _url.py         the broker URL
    _options.py     warnings about the options of other brokers
    _channel.py     kombu's channel: routing, envelopes and delivery, in the program's threads
    _session.py     one connection's trio thread, and its sends
    _topics.py      the topics of queues and exchanges, in that thread
    _reachable.py   requests to the Raft groups that respond, in that thread
    _broadcasts.py  the messages of exchanges, in that thread
    _receiver.py    one channel's POP consumers, in that thread
    _malformed.py   the failure boundary of one message
    _worker.py      the checks at the start of a worker
    _consumer.py    the additions to a worker's consumer
    _skipped_time.py  Celery's clock in tests that skip time
"""

import sys

from celery.signals import worker_init
from kombu.transport import TRANSPORT_ALIASES

from quorate._bridge.detect import check_monkey_patches
from quorate.celery._transport import Transport
from quorate.celery._worker import prepare_worker

__all__ = ["Transport"]

# kombu looks the scheme up whenever it parses a URL again, as in a failover or in `celery report`.
TRANSPORT_ALIASES["quorate"] = "quorate.celery._transport:SchemeTransport"
worker_init.connect(prepare_worker)
if "celery.bin.worker" not in sys.modules:  # `prepare_worker` gives the reason without a traceback
    check_monkey_patches()
