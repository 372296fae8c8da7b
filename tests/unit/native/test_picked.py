"""Messages that the compiled part picks for an answer, beside those that Python picks."""

from __future__ import annotations

import random

import pytest

from broker.consume.filters import pick_each
from broker.storage.records import UNIT, tag_key
from quorate import _native as native
from tests.support.env import needs_extension

pytestmark = needs_extension


def test_both_pick_the_same_messages() -> None:
    rng = random.Random(1)
    for _ in range(2_000):
        codes = [rng.choice([0, 5, -5, 2**31, 1 << 40 | 5, rng.randrange(-(2**63), 2**63)]) for _ in range(4)]
        units = b"".join(
            UNIT.pack(rng.randrange(2**62), rng.choice([rng.randrange(2_000), 2**31 - 1]), rng.choice(codes))
            for _ in range(rng.choice([0, 1, 3, 40]))
        )
        wanted = rng.choice([None, frozenset(), frozenset(map(tag_key, rng.sample(codes, 2)))])
        count = rng.choice([0, 0, 3])
        limits = count, count * 1_000, rng.choice([1, 3, 32]), rng.choice([0, 10_000, 2**40])
        assert native.hot.pick_units(units, wanted, *limits) == pick_each(units, wanted, *limits)
    with pytest.raises(TypeError):
        native.hot.pick_units(units + UNIT.pack(0, 1, 1), 5, 0, 0, 1, 1)  # type: ignore[arg-type]
