"""Prepares a Celery worker for the transport, and stops one whose settings cannot work with it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from typing import Any

from celery.backends.rpc import RPCBackend
from celery.signals import task_prerun

from quorate._celery_format import NAME_BYTES
from quorate._session.arguments import pop_time_of
from quorate.celery._channel import RPC_BACKEND
from quorate.celery._consumer import extend_consumer
from quorate.celery._transport import Transport
from quorate.celery._url import settings_of
from quorate.errors import InvalidArgument


def prepare_worker(sender: Any, **_: object) -> None:
    """Handle Celery's signal `worker_init`. Raises SystemExit, because Celery ignores a handler's other errors."""
    from celery.worker.consumer import Gossip, Mingle

    with sender.app.connection_for_read() as connection:
        if not isinstance(connection.transport, Transport):
            return
        try:
            settings_of(connection)
            for name in ("invisible_time", "max_pause"):
                pop_time_of(name, connection.transport_options.get(name), 0.0, pop=True)
        except InvalidArgument as error:
            raise SystemExit(f"Quorate cannot connect: {error}") from None
    for problem in _problems(sender):
        raise SystemExit(f"Quorate does not support {problem}")
    # Without these, a new worker would not learn which tasks have been revoked.
    Mingle.compatible_transports.add(Transport.driver_type)
    Gossip.compatible_transports.add(Transport.driver_type)
    extend_consumer(sender)
    if "prefork" not in _pool_of(sender):  # its children cannot wait, and the signal would slow each task down
        task_prerun.connect(partial(_store_early_ack, sender.time_limit), weak=False, dispatch_uid=__name__)


def _store_early_ack(default_limit_s: float | None, task_id: str, task: Any, **_: object) -> None:
    """Store a task's early acknowledgement before it starts in the worker's own process.

    Celery only schedules the acknowledgement, and the task could keep the worker from ever sending it.
    """
    from celery.worker.state import requests

    request, tag = requests.get(task_id), (task.request.properties or {}).get("delivery_tag")
    # A child of a custom pool has only a copy of the requests, from before this delivery was acknowledged.
    is_early = request is not None and request.acknowledged and request.message.delivery_tag == tag
    if is_early and hasattr(request.message, "store_ack"):
        # The gevent pool is already counting the time limit, and a task that it ended here would be lost.
        limit_s = request.time_limits[0] or task.time_limit or default_limit_s or math.inf
        request.message.store_ack(limit_s / 10)


def _pool_of(worker: Any) -> str:
    return str(getattr(worker.pool_cls, "__module__", worker.pool_cls))


def _problems(worker: Any) -> Iterator[str]:
    app = worker.app
    if "eventlet" in _pool_of(worker):
        yield "the eventlet pool, because its client needs a real thread: use --pool gevent or --pool threads"
    if isinstance(app.backend, RPCBackend):
        yield RPC_BACKEND
    for setting in ("control_queue_durable", "event_queue_durable"):
        if app.conf.get(setting):
            yield f"{setting}, because commands and events reach only the processes that are running: remove it"
    for queue in app.amqp.queues.consume_from.values():
        if queue.auto_delete and not queue.durable and queue.exchange.type != "fanout":
            yield f"the temporary task queue {queue.name}: declare it with durable=True"
        name = queue.exchange.name if queue.exchange.type == "fanout" else queue.name
        if len(name.encode()) > NAME_BYTES:
            yield f"the name {name}, which has more than {NAME_BYTES} bytes in UTF-8: shorten it"
