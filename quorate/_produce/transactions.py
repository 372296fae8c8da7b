"""Transactional messages, compatible with RocketMQ's TransactionMQProducer.

The broker hides a transactional ("half") message until the producer commits it or rolls it back. If the producer does
neither, for example because it was killed, the broker sends a check-back request to any client in the same producer
group.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from inspect import isawaitable
from typing import TYPE_CHECKING, Final

import trio

from quorate._consume.handlers import awaitable, check_has_run
from quorate._produce.receipt import SendReceipt
from quorate._session.arguments import Body, Text, text_of
from quorate._session.compression import inflate_if_whole
from quorate.errors import InvalidArgument, NoRoute, RequestRefused, Unavailable
from quorate.producer import by_key, by_message_id
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message import PROPERTY_PGROUP, PROPERTY_TRAN_MSG, MessageExt, MessageQueue, parse_offset_msg_id
from quorate.remoting.message_codec import decode_stored
from quorate.remoting.names import validate_group

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance
    from quorate.producer import Producer
    from quorate.remoting.command import Command

Listener = Callable[[MessageExt], Awaitable[object]]
"""Reports whether the local transaction of a message committed. Returns None if that is not known yet."""

COMMIT: Final = 8
ROLL_BACK: Final = 12
END_S: Final = 3.0
"""How long to try to send a commit or rollback. After that, the broker's check-back resolves the transaction."""
LISTENERS_AT_ONCE: Final = 16
CHECKS_MAX: Final = 1_000
"""Maximum number of pending check-backs. Further ones are dropped, and the broker sends them again later."""
KNOWN_EVERYWHERE: Final = "SELF_TEST_TOPIC"
"""A topic that every broker has, so that its route lists all brokers."""


class Transaction:
    """An open transaction. Consumers cannot see its message until the `TransactionProducer.transaction` block exits."""

    __slots__ = ("is_rolled_back", "receipt")

    def __init__(self, receipt: SendReceipt) -> None:
        self.receipt = receipt
        self.is_rolled_back = False

    @property
    def message_id(self) -> str:
        """The `message_id` that consumers will see."""
        return self.receipt.message_id

    def roll_back(self) -> None:
        """Discard the message when the transaction's `with` block exits, even if the block raises no error."""
        self.is_rolled_back = True


class Transactions:
    """Tracks a client's open transactions and responds to the brokers' check-back requests."""

    def __init__(self, client: ClientInstance, producer: Producer) -> None:
        self.client = client
        self.producer = producer
        self._listeners: dict[str, Listener] = {}
        self.open_ids: Counter[str] = Counter()
        """Ids of the messages whose `transaction` block is still running."""
        self._checking: set[str] = set()
        """Ids of the messages with a check-back in progress."""
        self._listener_slots = trio.Semaphore(LISTENERS_AT_ONCE)
        client.handlers[RequestCode.CHECK_TRANSACTION_STATE] = self._on_check_back

    def listen(self, group: str, listener: Listener) -> None:
        """Register `listener` for a producer group. Brokers ask the listener for the outcome of unresolved
        transactions."""
        is_first = not self._listeners
        self._listeners[group] = listener
        self.producer.transaction_groups.add(group)
        if is_first:
            self.client.start_soon(self._find_brokers)
        self.client.heartbeat_soon()

    async def _find_brokers(self) -> None:
        """Look up all brokers, so that this client connects to them even before it has sent a message.

        A broker can ask only a connected client for the outcome of a transaction.
        """
        try:
            await self.client.routes.get(KNOWN_EVERYWHERE)
        except (NoRoute, RequestRefused) as error:  # the route cache keeps polling
            self.client.log.debug("no broker found for transaction check-backs yet", reason=str(error))

    def _on_check_back(self, request: Command) -> None:
        message = decode_stored(request.body)
        listener = self._listeners.get(message.properties.get(PROPERTY_PGROUP, ""))
        key = message.message_id
        if listener is None or key in self.open_ids or key in self._checking or len(self._checking) >= CHECKS_MAX:
            return  # the broker repeats the check-back
        self._checking.add(key)
        self.client.start_soon(self._resolve, request, inflate_if_whole(message, self.client.log), listener)

    async def _resolve(self, request: Command, message: MessageExt, listener: Listener) -> None:
        try:
            is_done = await self._call_listener(listener, message)
            if is_done is not None:
                names = ("tranStateTableOffset", "commitLogOffset", "msgId", "transactionId")
                fields = {name: request.ext.get(name, "") for name in names}
                fields |= {"producerGroup": message.properties[PROPERTY_PGROUP], "fromTransactionCheck": "true"}
                await self.end(request.ext.get("bname", ""), message, fields, is_committed=bool(is_done))
        except RequestRefused as error:
            self.client.log.info(
                "transaction was already resolved the other way", message_id=message.message_id, reason=str(error)
            )
        finally:
            self._checking.discard(message.message_id)

    async def _call_listener(self, listener: Listener, message: MessageExt) -> object:
        async with self._listener_slots:
            try:
                check_has_run(outcome := await listener(message))
            except Exception:  # raised by user code; the broker repeats the check-back
                self.client.log.exception("a transaction listener failed", message_id=message.message_id)
                return None
            return None if isawaitable(outcome) else outcome  # a future is true whatever its result

    async def end(
        self, broker_name: str, message: MessageExt | SendReceipt, fields: Mapping[str, str], *, is_committed: bool
    ) -> None:
        """Tell the broker to commit or roll back the transaction of `message`.

        `fields` are further header fields of the END_TRANSACTION request. If the broker cannot be reached, it will ask
        for the outcome later (check-back). Raises RequestRefused if the broker has already recorded the opposite
        outcome.
        """
        client = self.client
        if is_committed and fields.get("fromTransactionCheck") != "true":  # a broker counts each check-back
            queue = MessageQueue(message.topic, broker_name, message.queue_id)
            await self.producer.doubts.wait(queue, client.clock.monotonic() + END_S)
        deadline = client.clock.monotonic() + END_S
        ext = {
            **fields,
            "topic": message.topic,
            "commitOrRollback": COMMIT if is_committed else ROLL_BACK,
            "bname": broker_name,
        }
        accept = (ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR)
        while True:
            limit = max(0.001, deadline - client.clock.monotonic())
            try:
                response = await client.call_group(
                    broker_name, message.topic, RequestCode.END_TRANSACTION, ext, accept=accept, timeout=limit
                )
            except (Unavailable, RequestRefused) as error:
                problem = str(error)
                break
            if response.code == ResponseCode.SUCCESS:
                return
            problem = response.remark or ""
            if problem.endswith("before"):
                raise RequestRefused(response.code, problem, broker_name)
            if client.clock.monotonic() >= deadline:
                break
            await client.clock.sleep(client.retry_pause())  # the broker has lost its leadership
        client.log.warning("transaction left to the broker's check-back", message_id=message.message_id, reason=problem)


class TransactionProducer:
    """Sends messages that are delivered only if a block of your code succeeds.

    Create one with `Client.transaction_producer`.
    """

    def __init__(self, transactions: Transactions, group: str, listener: Callable[[MessageExt], object]) -> None:
        self.group = text_of("a producer group", group)
        if problem := validate_group(self.group):
            raise InvalidArgument(problem)
        if not callable(listener):
            raise InvalidArgument("a listener must be a function that reports a transaction's outcome")
        self._transactions = transactions
        self._listener: Listener = awaitable(listener)

    def _listen(self) -> None:
        self._transactions.listen(self.group, self._listener)

    @asynccontextmanager
    async def transaction(
        self,
        topic: str,
        body: Body,
        *,
        tag: Text | None = None,
        key: Text | None = None,
        keys: Sequence[Text] = (),
        properties: Mapping[str, str] | None = None,
        order_key: Text | None = None,
        message_id: Text | None = None,
        max_duration: float = 60.0,
        timeout: float = 3.0,
    ) -> AsyncIterator[Transaction]:
        """Send a message that is committed when the block exits normally, and rolled back if the block raises.

        ```python
        async with shop.transaction("orders", "order 42", key="42"):
            await database.store_order(42)
        ```

        If the program is killed or the block is cancelled, the broker asks a producer in the same group for the
        outcome. The listener that was passed to `Client.transaction_producer` supplies it. The broker waits
        `max_duration` seconds first, so that it does not ask about a block that is still running.

        Messages with the same `order_key` share a queue, which each enters when its transaction commits, not when it
        begins. A block that repeats a recent `message_id` and body joins that transaction, unless it was rolled back.

        Entering the block raises the same errors as `Client.send`. Exiting raises RequestRefused if a listener, or
        another block with this `message_id`, has reported the opposite outcome.
        """
        if not 0 <= max_duration < math.inf:
            raise InvalidArgument(f"max_duration must be a number of seconds, not {max_duration!r}")
        transactions = self._transactions
        producer = transactions.producer
        message = producer.message(topic, body, tag, key, keys, properties, message_id=message_id)
        message.properties[PROPERTY_TRAN_MSG] = "true"
        message.properties[PROPERTY_PGROUP] = self.group
        message.properties["CHECK_IMMUNITY_TIME_IN_SECONDS"] = str(math.ceil(max_duration))
        selector = by_key(order_key) if order_key is not None else None if message_id is None else by_message_id
        receipt = await producer.send(message, selector=selector, timeout=timeout)
        shutdown = transactions.client.shutdown
        shutdown.restart()
        transaction = Transaction(receipt)
        transactions.open_ids[receipt.message_id] += 1
        try:
            try:
                yield transaction
            except Exception:  # any error means that the local transaction failed
                transaction.roll_back()
                with shutdown.step():  # the error may be about to end the program
                    await self._end(receipt, is_committed=False)
                raise
            if order_key is not None and not transaction.is_rolled_back and producer.wait_for_buffered is not None:
                # The local transaction has succeeded, so only the earlier messages' own timeouts limit this.
                await producer.wait_for_buffered(message.topic, receipt.queue, math.inf)
            await self._end(receipt, is_committed=not transaction.is_rolled_back)
        finally:
            transactions.open_ids -= Counter([receipt.message_id])

    async def _end(self, receipt: SendReceipt, *, is_committed: bool) -> None:
        _host, _port, position = parse_offset_msg_id(receipt.offset_message_id)
        fields = {
            "producerGroup": self.group,
            "tranStateTableOffset": str(receipt.queue_offset),
            "commitLogOffset": str(position),
            "fromTransactionCheck": "false",
            "msgId": receipt.message_id,
            "transactionId": receipt.message_id,
        }
        await self._transactions.end(receipt.broker_name, receipt, fields, is_committed=is_committed)
