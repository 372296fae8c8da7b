"""Exports the Python client for Quorate and RocketMQ clusters: producer, consumers and admin API.

```python
import quorate, trio

async def main():
    async with quorate.connect("127.0.0.1:9876") as mq:
        await mq.send("orders", b"hello", tag="new", key="42")
        async with mq.subscribe("orders", group="demo", start="first") as inbox:
            async for message in inbox:
                print(message.body)

trio.run(main)
```

This module is the trio API. `quorate.aio` offers the same names for asyncio, and `quorate.blocking` for programs
without an event loop, where you leave out `async` and `await`.

The package also holds the `quorate` command (`cli`, `cluster`, `console`), the Celery transport (`celery`), and what
the client shares with the servers (`access`, `grpc`, `remoting`, `runtime`). Names are imported on first use, so
importing the package loads none of these.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from quorate._moved import MOVED, install_aliases

if TYPE_CHECKING:
    from quorate import aio as aio
    from quorate import blocking as blocking
    from quorate._bridge.exports import *  # noqa: F403
    from quorate._produce.receipt import PendingReceipt as PendingReceipt
    from quorate._produce.transactions import TransactionProducer as TransactionProducer
    from quorate.admin import Admin as Admin
    from quorate.client import Client as Client
    from quorate.client import connect as connect
    from quorate.consumer import Inbox as Inbox
    from quorate.consumer import ReceivedMessage as ReceivedMessage
    from quorate.pull import PullConsumer as PullConsumer

    __version__: str

_MODULE_OF = {
    "AccessDenied": "quorate.errors",
    "Admin": "quorate.admin",
    "CertificateError": "quorate.errors",
    "Client": "quorate.client",
    "Credentials": "quorate.access.credentials",
    "DeadLetter": "quorate._admin.dead_letters",
    "DelayedKey": "quorate._admin.group_progress",
    "FlushFailed": "quorate.errors",
    "GroupDescription": "quorate._admin.groups",
    "GroupLag": "quorate._admin.group_progress",
    "GroupMember": "quorate._admin.groups",
    "GroupProgress": "quorate._admin.group_progress",
    "GroupQueue": "quorate._admin.groups",
    "GroupSummary": "quorate._admin.groups",
    "Hooks": "quorate.hooks",
    "Inbox": "quorate.consumer",
    "InvalidArgument": "quorate.errors",
    "Message": "quorate.remoting.message",
    "MessageExt": "quorate.remoting.message",
    "MessageQueue": "quorate.remoting.message",
    "NoGroup": "quorate.errors",
    "NoReply": "quorate.errors",
    "NoRoute": "quorate.errors",
    "NoTopic": "quorate.errors",
    "NoUser": "quorate.errors",
    "OffsetReset": "quorate._admin.groups",
    "PendingReceipt": "quorate._produce.receipt",
    "PullConsumer": "quorate.pull",
    "PullFailed": "quorate.errors",
    "PullResult": "quorate.pull",
    "QuorateError": "quorate.errors",
    "ReceivedMessage": "quorate.consumer",
    "RequestRefused": "quorate.errors",
    "SendFailed": "quorate.errors",
    "SendReceipt": "quorate._produce.receipt",
    "SendRefused": "quorate.errors",
    "Sql": "quorate._session.filters",
    "SubscriptionGroupConfig": "quorate.remoting.bodies",
    "Transaction": "quorate._produce.transactions",
    "TransactionProducer": "quorate._produce.transactions",
    "Unavailable": "quorate.errors",
    "by_key": "quorate.producer",
    "connect": "quorate.client",
}

_VARIANTS = ("aio", "blocking")
"""Submodules that offer the same API for asyncio and for programs without an event loop."""

if not TYPE_CHECKING:  # type checkers cannot evaluate this, and take the imports above instead
    __all__ = list(_MODULE_OF)


def _prepare_for_gevent() -> None:
    if "gevent.monkey" in sys.modules:
        import_module("quorate.runtime.greenlets").prepare_trio()


install_aliases()
_prepare_for_gevent()


def __getattr__(name: str) -> Any:
    _prepare_for_gevent()  # it may have patched the process since
    if name == "__version__":
        return import_module("importlib.metadata").version("quorate-mq")
    if name in _VARIANTS or f"quorate.{name}" in MOVED:
        return import_module(f"quorate.{name}")
    module = _MODULE_OF.get(name)
    if module is None:
        raise AttributeError(f"module 'quorate' has no attribute {name!r}")
    value = getattr(import_module(module), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted([*_MODULE_OF, *_VARIANTS])
