"""Detects how a user's `for` loop over messages exited, which decides whether its last message is acknowledged.

Python does not notify an iterator when a loop ends early, but it does drop the iterator. The iterator's `__del__` calls
this module, which inspects the bytecode instruction that the user's code is executing. POP_TOP or POP_ITER means
`break` or `return`. Any other instruction means an exception.
"""

from __future__ import annotations

import dis
import math
import sys
from typing import Literal

import trio

Left = Literal["done", "failed", "cancelled"]

_LOOP_BEGINS = frozenset({"GET_AITER", "GET_ITER"})
_LOOP_IS_LEFT = frozenset({"POP_TOP", "POP_ITER"})


def _instruction_of_caller() -> str:
    """Return the name of the bytecode instruction that the user's code, three frames up, is executing."""
    try:
        frame = sys._getframe(3)
    except ValueError:  # no such frame: an abandoned iterator was garbage-collected
        return ""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]


def is_loop() -> bool:
    """Return whether the iterator is being created by a `for` statement, rather than by a call such as `iter()`.

    This inspects the call stack, so call it directly from `__aiter__` or `__iter__`.
    """
    return _instruction_of_caller() in _LOOP_BEGINS


def how_left() -> Left:
    """Return how the user's `for` loop exited: "done" (`break` or `return`), "failed" (exception) or "cancelled".

    This inspects the call stack, so call it directly from the iterator's `__del__`.
    """
    try:
        if trio.current_effective_deadline() == -math.inf:
            return "cancelled"
    except RuntimeError:
        pass  # not in a task
    return "done" if _instruction_of_caller() in _LOOP_IS_LEFT else "failed"
