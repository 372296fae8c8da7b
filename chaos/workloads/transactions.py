"""A workload of transactional producers ("shops") and one consumer ("warehouse").

The shops form one producer group and share a database. Some transactions are left unresolved, and a shop may be killed
in the middle of one. Brokers then send check-backs to the remaining shops.
"""

from __future__ import annotations

from random import Random
from typing import ClassVar, Final, Literal

import trio

from chaos.history import Decided, Deciding, Sending, Sent
from chaos.workloads.workload import Workload, WorkloadContext, number_in
from quorate._produce.transactions import TransactionProducer
from quorate.client import MessageExt
from quorate.errors import RequestRefused, SendFailed, SendRefused

TOPIC: Final = "sales"
SHOPS: Final = 2
SELLERS: Final = 3
"""The number of concurrent transactions of each producer."""
COURSES: Final = {"commit": 5, "roll back": 2, "fail": 1, "say nothing": 3}
"""The ways in which a transaction can end, with their weights."""
WORK_S: Final = 0.3
LIFE_S: Final = 8.0
"""The mean time before a producer is killed."""
CLOSED_S: Final = 1.0
UNSURE_SHARE: Final = 0.4
"""The probability that a check-back for an undecided transaction gets the response "unknown"."""
COMMIT_SHARE: Final = 0.6


class SaleFailed(Exception):
    """Raised inside a transaction to simulate a failure of the local work."""


class Transactions(Workload):
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._decisions: dict[int, bool] = {}
        """The simulated database that all producers share. Maps a transaction's message number to True if it was
        committed, or False if it was rolled back."""
        self._at_work: dict[int, None] = {}
        """The transactions whose local work is still running."""
        self._rng = context.rng("transactions")

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.consume, "warehouse", self.topic)
            for number in range(SHOPS):
                nursery.start_soon(self._keep_open, f"shop-{number}")

    async def _keep_open(self, name: str) -> None:
        """Repeatedly start a producer and kill it while it has transactions in flight."""
        clock, rng = self.context.clock, self.context.rng(name)
        while True:
            with trio.CancelScope() as life:
                async with self.context.connect(name) as client, trio.open_nursery() as nursery:
                    shop = client.transaction_producer(self.context.prefix + "shops", self._what_became_of)
                    for number in range(SELLERS):
                        nursery.start_soon(self._sell_forever, shop, self.context.rng(f"{name}/{number}"), name)
                    await clock.sleep(rng.expovariate(1 / LIFE_S))
                    while not self.is_busy:
                        await clock.sleep(LIFE_S)
                    life.cancel()
            await clock.sleep(rng.random() * CLOSED_S)

    async def _sell_forever(self, shop: TransactionProducer, rng: Random, name: str) -> None:
        while True:
            await self.context.clock.sleep(rng.expovariate(self.context.rate / SHOPS / SELLERS))
            if self.is_busy:
                await self._sell(shop, rng, name)

    async def _sell(self, shop: TransactionProducer, rng: Random, name: str) -> None:
        history, message = self.context.history, self.context.history.next_message()
        history.add(Sending(history.now(), name, message, self.topic, is_half=True))
        self._at_work[message] = None
        course = rng.choices(list(COURSES), list(COURSES.values()))[0]
        try:
            with trio.CancelScope() as silence:
                async with shop.transaction(
                    self.topic, self.body_of(message, rng), max_duration=rng.choice((0.0, 0.0, 2.0))
                ) as transaction:
                    history.add(Sent(history.now(), name, message, "done"))
                    await self.context.clock.sleep(rng.expovariate(1 / WORK_S))
                    if course == "say nothing":
                        silence.cancel()
                        await trio.lowlevel.checkpoint()
                    self._decide(message, name, is_sold=course == "commit")
                    if course == "fail":
                        raise SaleFailed
                    if course == "roll back":
                        transaction.roll_back()
        except SaleFailed:
            return
        except SendRefused:
            history.add(Sent(history.now(), name, message, "refused"))
        except SendFailed as error:
            history.add(Sent(history.now(), name, message, "unknown" if error.maybe_stored else "refused"))
        except RequestRefused:
            history.add(Decided(history.now(), name, message, "refused"))
        finally:
            del self._at_work[message]

    def _decide(self, message: int, name: str, *, is_sold: bool) -> None:
        history = self.context.history
        self._decisions[message] = is_sold
        decision: Literal["commit", "roll back"] = "commit" if is_sold else "roll back"
        history.add(Deciding(history.now(), name, message, decision))

    def _what_became_of(self, half: MessageExt) -> bool | None:
        """Respond to a broker's check-back for the half message `half`: True to commit, False to roll back, None for
        unknown.

        If the producer abandoned the transaction without a decision, this method may decide it at random.
        """
        message = number_in(half.body)
        if message not in self._decisions:
            if message in self._at_work or self._rng.random() < UNSURE_SHARE:
                return None
            self._decide(message, "shops", is_sold=self._rng.random() < COMMIT_SHARE)
        return self._decisions[message]
