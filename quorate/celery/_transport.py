"""kombu's `Transport` and `Channel` for Quorate.

A queue is a topic with one POP consumer group. A queue that is temporary, or is bound to a fanout exchange, has no
topic: it listens to the topic of its exchange, which gets every message that no ordinary queue matches.
"""

from __future__ import annotations

import re
import ssl
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from heapq import heappop, heappush
from importlib.metadata import version
from queue import Empty
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, TypeVar

from amqp.exceptions import RecoverableConnectionError
from amqp.protocol import queue_declare_ok_t
from attrs import Factory, define
from celery import current_app
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.log import get_logger
from kombu.transport import virtual
from kombu.utils.json import dumps, loads
from kombu.utils.url import parse_url

from quorate.errors import AccessDenied, CertificateError, InvalidArgument, NoRoute, SendFailed, Unavailable

if TYPE_CHECKING:  # trio cannot be imported under gevent, and a worker must get far enough to explain that
    import trio

    from quorate._consume.message import ReceivedMessage
    from quorate.celery._receiver import Feed, Receiver
    from quorate.celery._session import Broadcast, Session

R = TypeVar("R")
Envelope = dict[str, Any]
"""A message as kombu's virtual transports store it: body, headers and properties."""

UNLIMITED_PREFETCH: Final = 64
"""How many messages are popped ahead for a channel without a prefetch count."""
SLICE_S: Final = 0.005
"""How long a worker's event loop delivers messages before it attends to its other work."""
_TLS_FILES: Final = {"ca_certs": "ca", "certfile": "cert", "keyfile": "key"}
logger = get_logger("quorate.celery")


@define
class _Listener:
    """A queue that exists only in this connection."""

    waiting: list[Broadcast] = Factory(list)
    readers: list[trio.CancelScope] = Factory(list)


class Channel(virtual.Channel):
    """Publishes and consumes messages. Topics are created on first use, and not by a declaration."""

    connection: Transport
    do_restore = False
    supports_fanout = True

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._receiver: Receiver | None = None
        self._closing = ExitStack()
        self._held: dict[int, tuple[Feed, ReceivedMessage] | tuple[_Listener, Broadcast]] = {}
        """The unacknowledged messages, by delivery tag."""
        self._without_acks: set[str] = set()

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._closing.close()

    # ----------------------------------------------------------------------------------------------------------- queues

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue. Only a passive declaration counts its messages, for which a producer has no right."""
        if passive:
            return super().queue_declare(queue, passive=True)
        queue = queue or f"amq.gen-{self._next_delivery_tag()}"
        self.connection.declared[queue] = options
        return queue_declare_ok_t(queue, None, 0)

    def _has_queue(self, queue: str, **_: Any) -> bool:
        transport = self.connection
        return queue in transport.declared or transport.call(transport.session.exists, transport.topic("queue", queue))

    def _is_temporary(self, queue: str) -> bool:
        options = self.connection.declared.get(queue, {})
        return bool(options.get("auto_delete") and not options.get("durable"))

    def _topic(self, queue: str) -> str:
        if self._is_temporary(queue):
            raise InvalidArgument(
                f"the temporary queue {queue} can be reached only through an exchange, so Quorate does not support "
                "the result backend rpc://: declare the queue with durable=True, or use another backend"
            )
        return self.connection.topic("queue", queue)

    def _queue_bind(self, exchange: str, routing_key: str, _pattern: str | None, queue: str) -> None:
        transport, kind = self.connection, self.typeof(exchange).type
        if kind == "fanout" or self._is_temporary(queue):
            is_any = kind == "fanout" or (kind == "topic" and re.match(r"[^.]*[*#]", routing_key or ""))
            session, listener = transport.session, transport.listeners.setdefault(queue, _Listener())
            topic, tag = transport.topic("exchange", exchange), "*" if is_any else _tag_of(routing_key)
            try:
                listener.readers.append(transport.call(session.listen, topic, tag, listener.waiting))
            except BaseException:
                self.queue_unbind(queue, exchange, routing_key)  # otherwise kombu would skip the next attempt
                raise

    def _size(self, queue: str) -> int:
        if (listener := self.connection.listeners.get(queue)) is not None:
            return len(listener.waiting)
        return self.connection.call(self.connection.session.size, self._topic(queue))

    def _purge(self, queue: str) -> int:
        if (listener := self.connection.listeners.get(queue)) is not None:
            return len([heappop(listener.waiting) for _ in range(len(listener.waiting))])
        return self.connection.call(self.connection.session.purge, self._topic(queue))

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        """Remove a queue's messages and bindings. Its topic stays, because other processes may be using it."""
        if not (if_empty and self._size(queue)):
            if not self._is_temporary(queue):
                self._purge(queue)
            self._forget(queue)

    def _forget(self, queue: str) -> None:
        transport = self.connection
        for exchange, routing_key, _ in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key)
        self.state.queue_bindings_delete(queue)
        transport.declared.pop(queue, None)
        for reader in transport.listeners.pop(queue, _Listener()).readers:
            transport.session.post(reader.cancel)

    after_reply_message_received = _forget

    # ------------------------------------------------------------------------------------------------------- publishing

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        if not exchange:
            self._put(routing_key, message)
            return
        transport, is_task = self.connection, "task" in message["headers"]
        if is_task:
            self._bind_task_queues(exchange)
        is_fanout = self.typeof(exchange).type == "fanout"
        matched = set() if is_fanout else set(self._lookup(exchange, routing_key))
        if is_task and not matched and not is_fanout:
            raise InvalidArgument(
                f"no queue is bound to exchange {exchange} with routing key {routing_key}, so the task would be lost: "
                "add the queue to task_queues in this process"
            )
        queues = matched - transport.listeners.keys()
        for queue in queues:
            self._put(queue, message)
        if not queues or queues != matched:
            topic, body = transport.topic("exchange", exchange), dumps(message).encode()
            priority = self._get_message_priority(message)
            transport.call(transport.session.broadcast, topic, body, _tag_of(routing_key), priority)

    def _bind_task_queues(self, exchange: str) -> None:
        """Declare what the application's settings bind to `exchange`, because the cluster stores no bindings."""
        for queue in list(current_app.amqp.queues.values()):
            for bound in (queue.exchange, *(binding.exchange for binding in queue.bindings)):
                if bound is not None and bound.name == exchange and queue.name not in self.connection.declared:
                    (bound if bound.type == "fanout" else queue)(self).declare()

    def _put(self, queue: str, message: Envelope, **_: Any) -> None:
        transport, due_ms = self.connection, _due_ms(message["headers"])
        body, priority = dumps(message).encode(), self._get_message_priority(message)
        with _retried_by_kombu():
            transport.session.put_blocking(self._topic(queue), body, priority, due_ms)

    # -------------------------------------------------------------------------------------------------------- consuming

    def _feed(self, queue: str) -> Feed:
        from quorate._bridge.thread_side import ThreadContextProxy
        from quorate.celery._receiver import Receiver

        transport, topic = self.connection, self._topic(queue)
        if self._receiver is None:
            invisible_s = transport.client.transport_options.get("invisible_time")
            receiver = Receiver(transport.session, partial(_allowance, self.qos, self._held), invisible_s)
            self._closing.enter_context(ThreadContextProxy(transport.session, receiver.open(), ends_with_client=True))
            self._receiver = receiver
        if queue not in self._receiver.feeds:
            transport.call(self._receiver.add, queue, topic)
        return self._receiver.feeds[queue]

    def _reconsider(self) -> None:
        if self._receiver is not None:
            self.connection.session.post(self._receiver.reconsider)
        self.connection.session.notify()

    def basic_qos(self, *args: Any, **options: Any) -> None:
        super().basic_qos(*args, **options)
        self._reconsider()

    def basic_consume(self, queue: str, no_ack: bool, *args: Any, **options: Any) -> None:
        if queue not in self.connection.listeners:
            self._feed(queue).is_wanted = True
        (self._without_acks.add if no_ack else self._without_acks.discard)(queue)
        super().basic_consume(queue, no_ack, *args, **options)
        self._reconsider()

    def basic_cancel(self, consumer_tag: str) -> None:
        queue, transport = self._tag_to_queue.get(consumer_tag), self.connection
        super().basic_cancel(consumer_tag)
        self._without_acks.discard(queue)
        if self._receiver is not None and queue in self._receiver.feeds:
            self._receiver.feeds[queue].is_wanted = False
        elif queue is not None and transport.declared.get(queue, {}).get("auto_delete"):
            self._forget(queue)

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        if queue not in self.connection.listeners and not (feed := self._feed(queue)).waiting:
            assert self._receiver is not None
            self.connection.call(self._receiver.pop_once, feed)
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self._settle(message.delivery_tag)
        return message

    def _get(self, queue: str, timeout: float | None = None) -> Envelope:
        """Take a message that has already arrived. Raises Empty."""
        source = self.connection.listeners.get(queue) or self._feed(queue)
        while True:
            tag = next(self._delivery_tags)
            try:
                if isinstance(source, _Listener):
                    broadcast = heappop(source.waiting)
                    self._held[tag] = source, broadcast
                    body, is_again = broadcast[-1], False
                else:
                    message = source.waiting.popleft()[0]
                    self._held[tag] = source, message
                    body, is_again = message.body, message.queue.topic != message.topic
            except IndexError:
                raise Empty from None
            try:
                envelope: Envelope = loads(body)
                envelope["properties"]["delivery_tag"] = tag
                route = envelope["properties"]["delivery_info"]
                route["redelivered"] = is_again
                if not isinstance(source, _Listener) or queue in self._lookup(route["exchange"], route["routing_key"]):
                    return envelope
            except (ValueError, LookupError, TypeError) as error:
                logger.error("Rejected a message in queue %s that kombu did not send: %r", queue, error)
            self._reject(tag, requeue=False)

    def deliver_next(self) -> bool:
        """Pass one message that has arrived to its consumer, taking the queues in turn. Return False if none has."""
        queues, listeners = self._active_queues, self.connection.listeners
        for place, queue in enumerate(queues):
            no_ack = queue in self._without_acks
            source = listeners.get(queue) or (self._receiver and self._receiver.feeds.get(queue))
            if source and source.waiting and (no_ack or self.qos.can_consume()):
                try:
                    envelope = self._get(queue)
                except Empty:
                    continue
                if no_ack:
                    self._settle(envelope["properties"]["delivery_tag"])
                queues.append(queues.pop(place))
                self.connection._deliver(envelope, queue)
                return True
        return False

    # -------------------------------------------------------------------------------------------------------- finishing

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        for tag in [each for each in self._held if each <= delivery_tag] if multiple else [delivery_tag]:
            self._finish(tag)
            self._settle(tag)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        self._finish(delivery_tag)
        self._reject(delivery_tag, requeue=requeue)

    def _restore(self, message: Any) -> None:
        self._reject(message.delivery_tag, requeue=True)

    def _finish(self, tag: int) -> None:
        if self.closed:
            raise RecoverableConnectionError("the channel is closed, so the message will be delivered again")
        was_full = not self.qos.can_consume()
        self.qos.ack(tag)
        if was_full:
            self.connection.session.notify()

    def _settle(self, tag: int) -> None:
        source, message = self._held.pop(tag, (None, None))
        if source is not None and not isinstance(source, _Listener) and self._receiver is not None:
            self.connection.session.post(self._receiver.acknowledge, source, message)

    def _reject(self, tag: int, *, requeue: bool) -> None:
        source, message = self._held.pop(tag, (None, None))
        if isinstance(source, _Listener):
            if requeue and isinstance(message, tuple):
                heappush(source.waiting, message)
                self.connection.session.notify()
        elif source is not None and self._receiver is not None:
            self.connection.call(self._receiver.requeue if requeue else self._receiver.discard, source, message)


class Transport(virtual.Transport):
    """The transport for URLs such as `quorate://KEY:SECRET@HOST:PORT/NAMESPACE?ssl_ca_certs=FILE;quorate://HOST:PORT`."""

    Channel = Channel
    default_port = 9876
    driver_type = "quorate"
    driver_name = "quorate-mq"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )
    recoverable_connection_errors = (RecoverableConnectionError,)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.declared: dict[str, dict[str, Any]] = {}
        """The options of each queue that this connection has declared."""
        self.listeners: dict[str, _Listener] = {}
        self._session: Session | None = None
        self._namespace = ""
        self._abandon: Callable[[], object] = lambda: None
        self._leave_hub: Callable[[], object] = lambda: None

    def driver_version(self) -> str:
        return version(self.driver_name)

    @property
    def session(self) -> Session:
        """The connection's client. A forked process gets its own."""
        if self._session is None or self._session._is_forked:
            from quorate._bridge.detect import check_monkey_patches

            check_monkey_patches()
            from quorate.celery._session import Session
            from quorate.client import connect

            self._namespace, options = _settings_of(self.client)
            self._session = Session(partial(connect, **options))
            self._abandon = weakref.finalize(self, self._session.abandon)
            self._abandon.atexit = False  # the client has its own handler, which waits for the thread
        return self._session

    def topic(self, kind: str, name: str) -> str:
        from quorate.celery._session import topic_name

        return topic_name(self._namespace, kind, name)

    def call(self, function: Callable[..., Awaitable[R]], *args: Any) -> R:
        """Run `function` in the session's thread."""
        with _retried_by_kombu():
            return self.session.call(function, *args)

    def establish_connection(self) -> Any:
        try:
            self.call(self.session.open().admin.cluster)
        except BaseException:
            self._close_session()
            raise
        # The client fails over by itself, so kombu would otherwise report the first URL even if its server is down.
        host, _, port = self.session.value.routes.name_server.rpartition(":")
        self.client.hostname, self.client.port = host.strip("[]"), int(port)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        try:
            self._leave_hub()
            super().close_connection(connection)
        finally:
            self._close_session()

    def _close_session(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            self._abandon()
            session.join()

    def _deliver_next(self) -> bool:
        if self.session.has_ended:
            raise RecoverableConnectionError(f"the client has stopped: {self.session.reason()!r}")
        for place, channel in enumerate(channels := list(self.channels)):
            if channel.deliver_next():
                if self.channels == channels:  # the consumer may have opened or closed one
                    self.channels.append(self.channels.pop(place))
                return True
        return False

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Wait for one message and deliver it. Raises TimeoutError."""
        from quorate._bridge.portal import now

        session, deadline = self.session, None if timeout is None else now() + timeout
        while not self._deliver_next():
            if not session.wait(None if deadline is None else max(0.0, deadline - now())):
                raise TimeoutError
        session.notify()  # more may have arrived

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        from quorate._bridge.portal import now

        session, loop_thread = self.session, get_ident()

        def deliver() -> None:
            session.wait(0)
            deadline = now() + SLICE_S
            while self._deliver_next():
                if now() > deadline:
                    session.notify()
                    return

        def call_soon(*args: Any) -> Any:
            # The thread pool schedules its acknowledgements without waking the loop, which would sleep for a second.
            promise = type(loop).call_soon(loop, *args)
            if get_ident() != loop_thread:
                session.notify()
            return promise

        loop.call_soon = call_soon
        loop.add_reader(descriptor := session.arrivals.fileno(), deliver)
        self._leave_hub = lambda: loop.readers.get(descriptor, [None])[0] is deliver and loop.remove(descriptor)


@contextmanager
def _retried_by_kombu() -> Iterator[None]:
    """Turn the errors that can pass into one that kombu retries."""
    try:
        yield
    except (AccessDenied, CertificateError):
        raise
    except (NoRoute, SendFailed, Unavailable) as error:
        raise RecoverableConnectionError(str(error)) from error


def _allowance(qos: Any, held: dict[int, Any]) -> int:
    return int(qos.prefetch_count) - len(held) if qos.prefetch_count else UNLIMITED_PREFETCH


def _tag_of(routing_key: str | None) -> str:
    """Return the tag of a broadcast, with which brokers filter by the first word of its routing key."""
    return "key-" + re.sub(r"[^\w-]", "_", (routing_key or "").partition(".")[0])


def _due_ms(headers: dict[str, Any]) -> int:
    """Return a task's ETA in Unix milliseconds, or 0. An invalid one is left for the worker to report."""
    try:
        eta = headers.get("eta") and maybe_make_aware(maybe_iso8601(headers["eta"]))
        return int(eta.timestamp() * 1000) if eta else 0
    except (ValueError, TypeError, OverflowError):
        return 0


def _settings_of(connection: Any) -> tuple[str, dict[str, Any]]:
    """Return the namespace and the arguments of `quorate.connect` for a kombu connection. Raises InvalidArgument.

    All alternative URLs are name servers of one cluster, and the first one has the other settings.
    """
    own = {name: getattr(connection, name) for name in ("hostname", "port", "userid", "password", "virtual_host")}
    urls = [parse_url(url) for url in connection.alt] or [own]
    first = own | {name: value for name, value in urls[0].items() if value}
    namespace = (first["virtual_host"] or "").strip("/") or "celery"
    if not re.fullmatch(r"\w+", namespace, flags=re.ASCII):
        raise InvalidArgument(f"the path of the broker URL may have only letters, digits and _, not {namespace!r}")
    hosts = [(url["hostname"] or "localhost", url["port"] or Transport.default_port) for url in urls]
    tls = first.get("ssl") or connection.ssl
    options = {
        "namesrv": [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in hosts],
        "access_key": first["userid"],
        "secret_key": first["password"],
        "tls": True if tls else None,
    }
    for given, value in tls.items() if isinstance(tls, dict) else ():
        name = given.removeprefix("ssl_")
        if name in _TLS_FILES:
            options[_TLS_FILES[name]] = value
        elif (name, value) not in (("cert_reqs", ssl.CERT_REQUIRED), ("check_hostname", True)):
            raise InvalidArgument(
                f"the TLS option {given}={value} is not supported, and certificates are always verified: "
                "use ssl_ca_certs, ssl_certfile, ssl_keyfile or ssl_cert_reqs=required"
            )
    return namespace, options
