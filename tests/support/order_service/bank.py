"""Stands for the bank that an order service asks for the money. The name of a card says what happens to it."""

CARDS = ("good", "good", "good", "slow", "good", "good", "refused", "good", "good", "lost")


class BankIsBusy(Exception):
    """Ask again later."""


class CardRefused(Exception):
    """Asking again does not help."""


def charge(card: str, attempt: int) -> None:
    """Raises BankIsBusy at the first attempt with a slow card, and at every attempt with a lost one."""
    if card == "refused":
        raise CardRefused
    if card == "lost" or (card == "slow" and attempt == 1):
        raise BankIsBusy
