"""Extends a worker's consumer with its name, `worker_disable_prefetch`, and dead letters for malformed tasks."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, Final
from weakref import ref

import msgspec
from celery.exceptions import Reject
from kombu.utils.imports import symbol_by_name

from quorate.celery._malformed import rejecting_on_error

_TimeLimit = Annotated[float, msgspec.Meta(ge=0)] | None
_CONCURRENT_POOLS: Final = ("celery.concurrency.thread", "celery.concurrency.gevent")
"""The pools in which an error outside a task's own code leaves it unacknowledged for good."""


def extend_consumer(worker: Any) -> None:
    """Call this before the worker creates its pool and its consumer."""
    prefetches = not worker.app.conf.get("worker_disable_prefetch")
    if not prefetches:  # Celery would warn that this works only with Redis
        logging.getLogger("celery.worker.consumer.tasks").addFilter(lambda line: "disable_prefetch" not in line.msg)
    start_task = worker._process_task

    def start_checked(request: Any) -> None:
        """A task may start long after its delivery, and outside the failure boundary of that."""
        with rejecting_on_error(partial(_reject, worker, request)):
            # The pool uses these later still.
            msgspec.convert((request.name, *request.time_limits), tuple[str, _TimeLimit, _TimeLimit])
            if request.task.acks_late:  # a strong reference would keep the arguments until a garbage collection
                request.on_failure = partial(_on_failure, ref(request))
            start_task(request)

    class Consumer(symbol_by_name(worker.consumer_cls)):  # type: ignore[misc]
        def __init__(self, *args: Any, **options: Any) -> None:
            super().__init__(*args, **options)
            if type(self.pool).__module__ in _CONCURRENT_POOLS:
                self.pool.on_apply = partial(_apply, worker, self.pool.on_apply)

        def connect(self) -> Any:
            connection = super().connect()
            connection.transport.worker_name = self.hostname
            return connection

        def create_task_handler(self, *args: Any, **options: Any) -> Any:
            self.task_consumer.channel.free_slots = None if prefetches else partial(_free_slots, worker)
            return super().create_task_handler(*args, **options)

        def on_decode_error(self, message: Any, error: Exception) -> None:
            with rejecting_on_error(message.reject):  # Celery would acknowledge it
                raise error

    worker.consumer_cls, worker._process_task = Consumer, start_checked


def _on_failure(request_ref: Callable[[], Any], info: Any, *args: Any, **options: Any) -> Any:
    """Pass the reason of a `Reject` to the channel, which Celery does not."""
    request, error = request_ref(), getattr(info.exception, "exc", info.exception)
    if isinstance(error, Reject):
        request.message.channel.note_reason(request.message.delivery_tag, error.reason)
    return type(request).on_failure(request, info, *args, **options)


def _free_slots(worker: Any) -> int:
    # A prefork pool loses this attribute when it stops, which is before the channel's thread does.
    slots = int(getattr(worker, "max_concurrency", None) or getattr(worker.pool, "num_processes", 0) or 0)
    return slots - len(worker.state.reserved_requests)


def _apply(
    worker: Any, apply: Callable[..., Any], target: Any, *args: Any, callback: Any = None, **options: Any
) -> Any:
    """Make the pool run a task, and its request's `callback`, inside a failure boundary."""
    if "correlation_id" not in options:  # not a task
        return apply(target, *args, callback=callback, **options)

    def run(*task_args: Any) -> None:
        with rejecting_on_error(partial(_reject, worker, callback.__self__)):
            callback(target(*task_args))

    # The pool has a result of its own if it has ended the task.
    return apply(run, *args, callback=lambda result: result and callback(result), **options)


def _reject(worker: Any, request: Any) -> None:
    worker.state.task_ready(request)
    request.reject()
    if worker.semaphore is not None:
        worker.semaphore.release()
