"""The trio client: `connect`, and the `Client` whose producer, consumers and admin API share one set of connections.

The implementation is in private packages:

    _session/   connections, routes, hedged requests and heartbeats
    _produce/   the send buffer, receipts, transactions, recall and request-reply; see also producer.py
    _consume/   group membership, pulls, POP, handlers and redelivery; see also consumer.py and pull.py
    _admin/     the methods of `Admin`
    _bridge/    runs this client in a background thread for `quorate.aio` and `quorate.blocking`
"""

from __future__ import annotations

import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import trio

from quorate._produce.buffer import SendBuffer
from quorate._produce.intake import TaskIntake, keeps_order
from quorate._produce.recall import recall
from quorate._produce.receipt import PendingReceipt, SendReceipt
from quorate._produce.request_reply import Requests
from quorate._produce.transactions import TransactionProducer, Transactions
from quorate._session.arguments import (
    Body,
    Start,
    Text,
    addresses_of,
    filters_of,
    mode_of,
    path_of,
    text_of,
)
from quorate._session.compression import BODY_LIMIT_BYTES, inflate
from quorate._session.filters import Filter, Sql, check_subscription
from quorate._session.heartbeats import HEARTBEAT_S, BrokerRequests, Heartbeats
from quorate._session.instance import RETRY_PAUSE_S, SETTLE_PAUSE_MAX_S, TRY_ANOTHER_MEMBER, ClientInstance
from quorate._session.lifetime import connecting, joining
from quorate._session.readiness import check_topics
from quorate.access.credentials import Credentials, resolve_credentials
from quorate.errors import InvalidArgument, NoRoute, QuorateError, RequestRefused, Unavailable
from quorate.hooks import Hooks
from quorate.producer import Producer
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.message import Message, MessageExt, MessageQueue
from quorate.runtime.env import Env

if TYPE_CHECKING:
    from pathlib import PurePath

    from quorate.admin import Admin
    from quorate.consumer import Inbox
    from quorate.pull import PullConsumer
    from quorate.rebalance import Strategy

__all__ = [
    "BODY_LIMIT_BYTES",
    "HEARTBEAT_S",
    "RETRY_PAUSE_S",
    "SETTLE_PAUSE_MAX_S",
    "TRY_ANOTHER_MEMBER",
    "Client",
    "InvalidArgument",
    "Message",
    "MessageExt",
    "MessageQueue",
    "NoRoute",
    "RequestRefused",
    "SendReceipt",
    "Unavailable",
    "background_nursery",
    "connect",
    "inflate",
]


class Client:
    """A client for sending, consuming and administration. Create one with `connect`.

    Any number of tasks may share it, but only within the trio run that created it.
    """

    def __init__(
        self,
        env: Env,
        namesrv: Sequence[str],
        *,
        client_id: str | None,
        producer_group: str,
        log: Any,
        hooks: Sequence[Hooks] = (),
        compress: bool = True,
        credentials: Credentials | None = None,
        shutdown_timeout: float | None = None,
    ) -> None:
        instance = ClientInstance(
            env,
            namesrv,
            client_id=client_id,
            producer_group=producer_group,
            log=log,
            hooks=hooks,
            compress=compress,
            credentials=credentials,
            shutdown_timeout=shutdown_timeout,
        )
        self._instance = instance
        self.inboxes: dict[str, Inbox] = {}
        """The active subscriptions, by consumer group."""
        self.producer = Producer(instance)
        self.transactions = Transactions(instance, self.producer)
        self._requests = Requests(instance, self.producer)
        self.buffer = SendBuffer(instance, self.producer)
        self._intake = TaskIntake(self.buffer, PendingReceipt, self.buffer.put, trio.lowlevel.checkpoint)
        self.buffer.on_completed = self._intake.on_completed
        self._admin: Admin | None = None
        self._heartbeats = Heartbeats(instance, self.producer, self.inboxes)
        instance.handlers |= BrokerRequests(self.inboxes).handlers()

        # These attributes of the instance are part of the released API of `Client`.
        self.env, self.clock, self.log, self.rng = instance.env, instance.clock, instance.log, instance.rng
        self.client_id, self.producer_group = instance.client_id, instance.producer_group
        self.remoting, self.routes, self.attempts = instance.remoting, instance.routes, instance.attempts
        self.call_group, self.retry_pause = instance.call_group, instance.retry_pause
        self.settle_route, self.next_unique_key = instance.settle_route, instance.next_unique_key
        self.heartbeat_soon, self.send_heartbeats = instance.heartbeat_soon, self._heartbeats.send
        self.hooks, self.compress = instance.hooks, instance.compress

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain connections, routes, heartbeats and the send buffer until cancelled. `connect` calls this."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await nursery.start(self._instance.run)
            nursery.start_soon(self._heartbeats.run)
            await nursery.start(self.buffer.run)
            task_status.started()

    async def is_ready(self, *topics: str, timeout: float = 2.0) -> bool:
        """Return whether this client can do its work now, for a readiness probe. Takes at most `timeout` seconds.

        Each subscription must have joined its group, and neither it nor its `run_handler` may have ended. For `topics`
        and the subscribed topics, the leader of every Raft group must respond. One of `topics` need not exist yet, if a
        send would create it.

        An outage or a denied permission gives False, and the reason is logged. Raises InvalidArgument for an invalid
        topic name.
        """
        for topic in topics:
            self.producer.check_topic(text_of("a topic", topic))
        inboxes = list(self.inboxes.values())
        subscribed = [
            (each.topic, inbox.group)
            for inbox in inboxes
            for each in inbox.heartbeat_data().subscription_data_set
            if each.topic != RETRY_TOPIC_PREFIX + inbox.group  # it may not exist yet
        ]
        reason = "no response in time"
        with self.clock.move_on_after(timeout):
            try:
                await check_topics(self._instance, topics, subscribed, timeout)
                for inbox in inboxes:
                    reason = f"group {inbox.group} is not joined, its inbox is stopped, or its handler has ended"
                    await inbox._membership.joined.wait()
                    if inbox.is_stopped or inbox._subscription.is_unattended:
                        break
                else:
                    return True
            except QuorateError as error:
                reason = str(error)
        self.log.info("the client is not ready", reason=reason)
        return False

    # ---------------------------------------------------------------------------------------------------------- sending

    async def send(
        self,
        topic: str,
        body: Body,
        *,
        tag: Text | None = None,
        key: Text | None = None,
        keys: Sequence[Text] = (),
        properties: Mapping[str, str] | None = None,
        delay_level: int = 0,
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        flag: int = 0,
        queue: MessageQueue | None = None,
        selector: Callable[[Sequence[MessageQueue], Message], MessageQueue] | None = None,
        order_key: Text | None = None,
        priority: int | None = None,
        message_id: Text | None = None,
        timeout: float = 3.0,
    ) -> SendReceipt:
        """Send one message and return its receipt once a broker has stored it. Retries for up to `timeout` seconds.

        - `body` is bytes, or text that is sent as UTF-8.
        - `tag` and `properties` can be used in consumers' filters. `key` and `keys` index the message for lookups.
        - `delay` (seconds or a timedelta), `at` or `delay_level` (1 to 18) postpones delivery. The message is never
          delivered early.
        - `queue` or `selector` chooses the queue.
        - Messages with the same `order_key` go to the same queue and are stored in call order, even across failures.
        - `priority` (0 is the lowest) chooses the queue in a topic of the type PRIORITY, whose consumers get higher
          priorities first if they subscribe with `pop=True`. Other topics ignore it.
        - `message_id` replaces the generated id with 1 to 128 printable ASCII characters without spaces. If any process
          sends the same topic, id and body again within the deduplication window (60 s), the message is stored once,
          and the repeat gets the first receipt. The id chooses the queue unless another argument does.

        Retries keep the message's id (UNIQ_KEY), so a Raft group does not store the message twice. Any number of
        tasks may send concurrently. Once 1,024 messages or 16 MiB are in flight, further sends wait for capacity. That
        wait does not count toward `timeout`.

        Raises SendRefused if the broker rejects the message permanently, InvalidArgument if no broker would accept it,
        and SendFailed on timeout; check its `maybe_stored`. A cancelled send may or may not be stored. If such a send
        has a fixed queue, as with an `order_key`, it goes on in the background, and later sends to that queue wait.
        """
        if keeps_order(order_key, message_id, selector, queue):
            content = (topic, body, tag, key, keys, properties, delay_level, flag, queue, selector, order_key)
            return await self._intake.send(
                *content, timeout=timeout, delay=delay, at=at, priority=priority, message_id=message_id
            )
        message = self.producer.message(topic, body, tag, key, keys, properties, delay_level, flag, delay, at, priority)
        return await self.producer.send(message, queue=queue, selector=selector, timeout=timeout)

    async def send_soon(
        self,
        topic: str,
        body: Body,
        *,
        tag: Text | None = None,
        key: Text | None = None,
        keys: Sequence[Text] = (),
        properties: Mapping[str, str] | None = None,
        delay_level: int = 0,
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        flag: int = 0,
        queue: MessageQueue | None = None,
        selector: Callable[[Sequence[MessageQueue], Message], MessageQueue] | None = None,
        order_key: Text | None = None,
        priority: int | None = None,
        message_id: Text | None = None,
        timeout: float = 30.0,
    ) -> PendingReceipt:
        """Buffer one message to be sent in a batch, without waiting for the broker. This gives the highest throughput.

        ```python
        for line in lines:
            await mq.send_soon("lines", line)
        await mq.flush()
        ```

        Waiting for the returned receipt is optional. `flush` raises the failures that you did not wait for, and so does
        closing the client, which also flushes. Once 10,000 messages or 32 MiB are buffered, this call waits for
        capacity.

        The arguments are those of `send`. Messages with the same `order_key` or `queue` are stored in call order, even
        across failures. `timeout` is how long the brokers may be unreachable before the message fails.

        Raises InvalidArgument for a message that no broker would accept. A cancelled call has buffered nothing.
        """
        return await self._intake.put(
            topic,
            body,
            tag,
            key,
            keys,
            properties,
            delay_level,
            flag,
            queue,
            selector,
            order_key,
            timeout,
            delay,
            at,
            priority,
            message_id,
        )

    async def flush(self) -> None:
        """Wait until every message that `send_soon` has buffered so far is stored or has failed. Cancel-safe.

        Raises FlushFailed if a send has failed and you did not await its receipt. Each failure is reported only once.
        """
        await self.buffer.flush()

    async def send_batch(
        self,
        topic: str,
        messages: Sequence[Message | Body],
        *,
        queue: MessageQueue | None = None,
        timeout: float = 3.0,
    ) -> SendReceipt:
        """Store several messages atomically and in order in one queue of `topic`, using a single request.

        Each element of `messages` is a `Message` or just a body. The receipt has the offset of the first message, and
        its `count` is the number of messages stored. Errors and cancellation are as for `send`.
        """
        return await self.producer.send_batch(topic, messages, queue=queue, timeout=timeout)

    async def send_oneway(
        self,
        topic: str,
        body: Body,
        *,
        tag: Text | None = None,
        key: Text | None = None,
        keys: Sequence[Text] = (),
        properties: Mapping[str, str] | None = None,
        queue: MessageQueue | None = None,
        priority: int | None = None,
    ) -> None:
        """Send a message without waiting for an acknowledgement. The message may be lost.

        Raises SendFailed if no broker is reachable. Cancel-safe.
        """
        message = self.producer.message(topic, body, tag, key, keys, properties, priority=priority)
        await self.producer.send_oneway(message, queue=queue)

    async def request(
        self,
        topic: str,
        body: Body,
        *,
        tag: Text | None = None,
        key: Text | None = None,
        keys: Sequence[Text] = (),
        properties: Mapping[str, str] | None = None,
        timeout: float = 3.0,
    ) -> MessageExt:
        """Send a message, wait until a consumer calls `ReceivedMessage.reply` on it, and return the reply.

        Raises NoReply after `timeout` seconds, and the errors of `send`. A consumer may process the request even if
        this call is cancelled.
        """
        message = self.producer.message(topic, body, tag, key, keys, properties, 0, 0)
        return await self._requests.request(message, timeout)

    async def recall(self, message: SendReceipt | str, *, timeout: float = 3.0) -> bool:
        """Cancel the delivery of a message that was sent with `delay` or `at`. Returns False if it is too late.

        `message` is the receipt that `send` returned, or that receipt's `recall_handle`, a string that you can store
        for later.

        Raises InvalidArgument if the string is not a recall handle, RequestRefused if the broker rejects the recall,
        and Unavailable if the outcome is still unknown after `timeout` seconds. A cancelled call may or may not have
        recalled the message.
        """
        return await recall(self._instance, message, timeout)

    # -------------------------------------------------------------------------------------------------------- consuming

    @joining
    @asynccontextmanager
    async def subscribe(
        self,
        topic: str | Iterable[str] | Mapping[str, str | Sql],
        *,
        group: str,
        filter: str | Iterable[str] | Sql = "*",
        orderly: bool = False,
        start: Start = "last",
        batch_size: int = 32,
        max_reconsume_times: int | None = None,
        consume_retries: bool = True,
        rebalance_interval: float = 20.0,
        stop_on_signals: bool = False,
        pop: bool = False,
        invisible_time: float | timedelta | None = None,
        broadcast: bool = False,
        strategy: str | Strategy | None = None,
        max_pause: float | timedelta | None = None,
        order_by: Literal["key"] | None = None,
        backoff: float | timedelta | Sequence[float | timedelta] | None = None,
        max_buffered_bytes: int | None = None,
    ) -> AsyncIterator[Inbox]:
        """Join a consumer group for the duration of the block, and yield an `Inbox` of its messages.

        Delivery is at least once, so make your processing idempotent; `ReceivedMessage` shows a loop. Exiting the block
        commits the offsets and leaves the group.

        - `topic` is a name, a list of names, or a mapping from topic to filter.
        - `filter` is a tag expression such as "new || paid", a list of tags, or an expression over properties such as
          `quorate.Sql("amount > 1000")`.
        - `start` applies only to queues in which the group has no stored offset. "latest" (or "last") starts with new
          messages, "earliest" (or "first") with the oldest retained one, and a datetime or Unix time in milliseconds
          with the first message stored from then on. If you send right after joining, wait for `inbox.assigned` first.
          In a held topic or work queue, a new group starts at the first held message, whatever `start` says.
        - `order_by="key"` delivers the messages with the same `order_key` one at a time and in order, in the whole
          group. A failed message is retried before any later one with its key, while other keys go on.
        - `orderly` delivers one message per queue at a time, while holding the broker's lock on the queue.
        - `max_reconsume_times` overrides the group's number of redeliveries before the dead-letter queue.
        - `backoff` is the delay before a retry, in seconds, or a list of delays of which the last one is repeated.
        - `max_buffered_bytes` (default 64 MiB) limits the bodies that are pulled and unfinished, over all queues.
        - `rebalance_interval` is the time between periodic rebalances, in seconds.
        - `pop` makes the broker hand each message to whichever member asks next, so that any number of members can
          share a queue. All members of a group must use the same mode. Only this mode follows message priorities.
        - Popped messages stay with this process while it lives, and go to other members within 2 s if it dies.
          `invisible_time` (default 30 s) is how long they stay if its host vanishes. `max_pause` (default 1 hour) is
          how long they stay while it runs no Python code, because it is stopped or a C call holds the GIL. Both times
          also apply to the queues of a member with `order_by`.
        - `broadcast` gives every member every message. Each subscription begins at `start`, stores no offsets, and
          skips a failed message unless it is `orderly`. No message that is sent after entering the block is missed.
        - `strategy` divides the queues among the members, which must all use the same: "average" (the default),
          "average_by_circle", "consistent_hash", or a function like those in `quorate.rebalance`.
        - `stop_on_signals` makes the first SIGTERM or Ctrl-C call `inbox.stop()` on every inbox with this option, so
          that the messages being handled can finish. A second signal has its usual effect. Servers such as uvicorn need
          the signals themselves; call `inbox.stop()` in their shutdown code instead.

        Raises InvalidArgument for an invalid name, a filter without a tag, an invalid SQL92 expression, or a second
        inbox for the same group in one client. Raises RuntimeError for `stop_on_signals` outside the main thread.
        Raises AccessDenied if the user may not consume a topic as `group`. If the permission is withdrawn later, the
        consumer logs a warning, and resumes once the permission is back.
        """
        from quorate.consumer import Inbox

        group, filters = text_of("a group", group), filters_of(topic, filter)
        inbox = Inbox(
            self._instance,
            group,
            filters,
            start=start,
            batch_size=batch_size,
            max_reconsume_times=max_reconsume_times,
            consume_retries=consume_retries,
            rebalance_interval=rebalance_interval,
            producer=self.producer,
            max_buffered_bytes=max_buffered_bytes,
            **mode_of(order_by, orderly, pop, broadcast, strategy, invisible_time, max_pause, backoff),
        )
        async with self._subscribed(inbox, filters, stop_on_signals):
            yield inbox

    @asynccontextmanager
    async def _subscribed(
        self, inbox: Inbox, filters: Mapping[str, Filter], stop_on_signals: bool
    ) -> AsyncIterator[None]:
        from quorate.runtime.system.signals import stopping_on_signals

        if (former := self.inboxes.get(inbox.group)) is not None and former._subscription.exit_at < math.inf:
            await former._subscription.wait_ended()
        self._check_not_joined(inbox.group)
        if not self._instance.is_running:
            raise RuntimeError("the client is closed")
        await check_subscription(self._instance, inbox.group, filters)
        wake = partial(trio.lowlevel.current_trio_token().run_sync_soon, inbox.stop)
        with stopping_on_signals(wake if stop_on_signals else None):
            async with self._joined(inbox):
                yield

    def _check_not_joined(self, group: str) -> None:
        if group in self.inboxes:
            raise InvalidArgument(f"this client has joined group {group} already")

    @asynccontextmanager
    async def _joined(self, inbox: Inbox) -> AsyncIterator[None]:
        self._check_not_joined(inbox.group)  # another task may have joined while a broker checked the subscription
        self.inboxes[inbox.group], subscription = inbox, inbox._subscription
        self._instance.shutdown.restart()
        failure: BaseException | None = None
        with trio.CancelScope(shield=True):  # in the client's nursery, because a running loop can outlast the block
            await self._nursery.start(subscription.run_until_left, partial(self.inboxes.pop, inbox.group))
        async with background_nursery() as nursery:
            nursery.start_soon(subscription.wait_failed)
            try:
                await subscription.member.wait_ready()
                try:
                    yield
                finally:
                    inbox._adapter.leave_loops()
            except Exception as error:  # any error in the block sends the unacknowledged messages back
                failure = error
                raise
            else:
                await subscription.end_workers(cancels=not inbox.is_stopped)
                await subscription.end_loops()
                with self._instance.shutdown.step():
                    await inbox.finish_open_messages()
            finally:
                await subscription.exit(failure)

    def transaction_producer(
        self, group: str, listener: Callable[[MessageExt], Awaitable[bool | None] | bool | None]
    ) -> TransactionProducer:
        """Return a producer of transactional messages, which are delivered only if a block of your code succeeds.

        `group` names a producer group. If a process is killed during a transaction, the broker asks another process in
        that group for the outcome. That process calls `listener` with the transaction's message. The listener returns
        True to commit, False to roll back, or None if the outcome is not known yet.

        Raises InvalidArgument for an invalid group name.
        """
        producer = TransactionProducer(self.transactions, group, listener)
        producer._listen()
        return producer

    def pull_consumer(self, group: str) -> PullConsumer:
        """Return a consumer that pulls from queues and offsets of your choice, without joining `group` as a member."""
        from quorate.pull import PullConsumer

        return PullConsumer(self._instance, group)

    @property
    def admin(self) -> Admin:
        """The admin API: topics, consumer groups, message lookups and node status."""
        if self._admin is None:
            from quorate.admin import Admin

            self._admin = Admin(self._instance)
        return self._admin


@asynccontextmanager
async def background_nursery() -> AsyncIterator[trio.Nursery]:
    """Open a nursery whose tasks are cancelled when the `with` block exits.

    An error from the block is re-raised unwrapped, because `except SendFailed` would not catch an exception group.
    """
    raised: BaseException | None = None
    async with trio.open_nursery() as nursery:
        try:
            yield nursery
        except trio.Cancelled:
            raise
        except BaseException as error:
            if isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled) is not None:
                raise  # a cancellation must reach its scope, which may be the nursery's
            raised = error
        finally:
            nursery.cancel_scope.cancel()
    if raised is not None:
        raise raised


@asynccontextmanager
async def _served_by(run: Callable[..., Awaitable[object]]) -> AsyncIterator[None]:
    """Return a context manager that runs the function `run` in a background task until the context exits.

    The task is shielded from outside cancellation, because a cancelled consumer still needs it to commit offsets.
    """
    scope = trio.CancelScope()

    async def serve(*, task_status: Any) -> None:
        with scope:
            await run(task_status=task_status)

    async with background_nursery() as nursery:
        await nursery.start(serve)
        scope.shield = True
        try:
            yield
        finally:
            scope.cancel()


@asynccontextmanager
async def outlasting_loops(client: Client) -> AsyncIterator[None]:
    """On exit, wait for the ordered loops that are still running, because their locks need the connections."""
    try:
        yield
    finally:
        for inbox in list(client.inboxes.values()):
            await inbox._subscription.outlast_loops()


@connecting("trio")
@asynccontextmanager
async def connect(
    namesrv: str | Sequence[str],
    *,
    client_id: str | None = None,
    producer_group: str = "quorate",
    env: Env | None = None,
    hooks: Sequence[Hooks] = (),
    compress: bool = True,
    access_key: str | None = None,
    secret_key: str | None = None,
    credentials: str | PurePath | Credentials | None = None,
    tls: bool | None = None,
    ca: str | PurePath | None = None,
    cert: str | PurePath | None = None,
    key: str | PurePath | None = None,
    shutdown_timeout: float | None = None,
) -> AsyncIterator[Client]:
    """Open a client for the duration of a `with` block. Connections are made on first use.

    - `namesrv` is the "host:port" of a name server. Pass several as a list, or in one string separated by semicolons,
      commas or spaces.
    - `hooks` are called for every message sent or received; see `Hooks`.
    - `compress` makes `send` compress bodies of 4 KiB to 256 KiB where that saves space. Pass False if your consumers
      cannot decompress them.
    - `access_key` and `secret_key` sign every request. They default to QUORATE_ACCESS_KEY and QUORATE_SECRET_KEY.
    - `credentials` is the path of a TOML file with the keys and, optionally, `ca`, `cert` and `key`. It defaults to
      QUORATE_CREDENTIALS. With a `Credentials` object instead, the environment variables are ignored.
    - `ca` is the path of the CA certificate to trust, and turns TLS on. It defaults to QUORATE_CA. `tls=True` without a
      CA uses the system's trust store, and `tls=False` turns TLS off. Certificates and host names are always verified.
    - `cert` and `key` are the paths of a client certificate and its private key, for clusters that require one.
    - `shutdown_timeout` is how many seconds all of closing may wait for brokers: rolling back transactions, leaving
      consumer groups and sending buffered messages. Without it, the limit is 6 s, except that a normal exit waits for
      each buffered message until that message's own `timeout`.

    Raises InvalidArgument for an invalid address, an incomplete pair of keys, or a file that cannot be used. Later
    calls raise AccessDenied if the cluster rejects the keys or a permission is missing, and CertificateError if the
    nodes' certificates cannot be verified.
    """
    from quorate._bridge.hosted import ADDRESS, current_host
    from quorate.runtime.logs import get_logger
    from quorate.runtime.real import environment_variables, real_env

    addresses = name_server_addresses(namesrv)
    if host := current_host() if ADDRESS in addresses else None:
        env = host.env
    if env is None:
        from quorate.runtime.simulated import simulated_env

        env = simulated_env.get() or real_env()
    try:
        resolved = resolve_credentials(
            env.files,
            environment_variables(),
            access_key=access_key,
            secret_key=secret_key,
            credentials=credentials if isinstance(credentials, Credentials) else path_of("credentials", credentials),
            tls=tls,
            ca=path_of("ca", ca),
            cert=path_of("cert", cert),
            key=path_of("key", key),
        )
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
    log = get_logger("quorate")
    client = Client(
        env,
        addresses,
        client_id=client_id,
        producer_group=producer_group,
        log=log,
        hooks=hooks,
        compress=compress,
        credentials=resolved,
        shutdown_timeout=shutdown_timeout,
    )
    if host:
        host.clients[client] = partial(_in_flight, client.inboxes)
    async with _served_by(client.run), outlasting_loops(client), client.buffer.flushed():
        yield client


def _in_flight(inboxes: Mapping[str, Inbox]) -> list[object]:
    return [ticket for inbox in inboxes.values() for ticket in inbox._subscription.dispatcher.tickets]


def name_server_addresses(namesrv: str | Sequence[str]) -> list[str]:
    """Split the `namesrv` argument of `connect` into `host:port` addresses. Raises InvalidArgument."""
    from quorate.remoting.pool import parse_address

    # Also accept full-width separators, and URLs pasted from a browser.
    texts = [text for each in addresses_of(namesrv) for text in re.split(r"[\s,;，；、]+", each) if text]
    addresses = [re.sub(r"^\w+://|/$", "", text) for text in texts]
    if not addresses:
        raise InvalidArgument("at least one name server is needed")
    for address in addresses:
        try:
            parse_address(address)
        except ValueError as error:
            raise InvalidArgument(f"name server: {error}") from error
    return addresses
