"""The compiled table of known keys beside the dict in Python."""

from __future__ import annotations

import random
from array import array

import pytest

from broker.storage.dedup import KeyDict
from quorate import _native as native
from tests.support.env import needs_extension

pytestmark = needs_extension


@pytest.mark.parametrize("seed", range(40))
def test_both_know_the_same_keys(seed: int) -> None:
    """Some come so often that no other key is left for them."""
    rng = random.Random(seed)
    table, wanted = native.hot.KeyTable(), KeyDict()
    some = [rng.choice([rng.randrange(5), rng.getrandbits(63)]) for _ in range(rng.choice([10, 1_000]))]
    for position in range(0, 120_000, 30):
        match rng.randrange(4):
            case 0:
                put = rng.choice(some)
                table[put] = wanted[put] = position
            case 1:
                taken = rng.choice(some)
                assert table.take(taken) == wanted.take(taken)
            case 2:
                rows = array("Q")
                for at, known in enumerate(rng.choices(some, k=rng.choice([1, 10, 30])), position):
                    rows.extend((known if rng.getrandbits(1) else rng.getrandbits(63), at))
                same = array("Q", rows)
                table.enter(rows)
                wanted.enter(same)
                assert rows == same
            case _:
                sought = rng.choice(some)
                assert table.get(sought) == wanted.get(sought)
                assert (sought in table) == (sought in wanted)
        if not rng.randrange(1_500):
            table.clear()
            wanted.clear()
        assert len(table) == len(wanted)
    assert sorted(table.rows()) == sorted(wanted.items())
    assert sorted(table.rows(60_000)) == sorted(row for row in wanted.items() if row[1] >= 60_000)


def test_a_large_table_knows_every_key() -> None:
    """It has left the heap by then."""
    rows = array("Q", range(300_000))
    table = native.hot.KeyTable()
    table.enter(rows)
    assert sorted(table.rows()) == [(key, key + 1) for key in range(0, 300_000, 2)]


def test_a_cleared_table_is_empty_whether_it_keeps_its_memory_or_not() -> None:
    table = native.hot.KeyTable()
    for first, keys in ((0, 150_000), (1, 10), (2, 0), (3, 150_000)):
        table.enter(array("Q", range(first, first + 2 * keys)))
        assert (len(table), table.get(first)) == (keys, first + 1 if keys else None)
        table.clear()
        assert (len(table), table.rows(), table.get(first)) == (0, [], None)


@pytest.mark.parametrize("count", range(510, 580, 3))
def test_a_growing_table_lists_and_clears_its_keys(count: int) -> None:
    """It grows from its 513th key to its 576th."""
    rng = random.Random(count)
    wanted = {rng.getrandbits(63): position for position in range(count)}
    listed, cleared = native.hot.KeyTable(), native.hot.KeyTable()
    for key, position in wanted.items():
        listed[key] = cleared[key] = position
    for key in list(wanted)[::3]:
        assert listed.take(key) == wanted.pop(key)
    assert sorted(listed.rows()) == sorted(wanted.items())
    cleared.clear()
    cleared[7] = 0
    assert cleared.rows() == [(7, 0)]
    assert not any(key in cleared for key in wanted)


def test_a_table_with_high_positions_can_be_cleared_any_number_of_times() -> None:
    table = native.hot.KeyTable()
    for first in range(0, 4_000, 200):
        wanted = [(key, (1 << 61) + key) for key in range(first, first + 200)]
        table.enter(array("Q", [number for row in wanted for number in row]))
        assert sorted(table.rows()) == wanted
        table.clear()


def test_an_invalid_key_is_rejected() -> None:
    table = native.hot.KeyTable()
    assert (table.get(1), table.take(1), len(table), table.rows(), 1 in table) == (None, None, 0, [], False)
    for rows in (array("Q", [1, 2, 3]), array("B", b"abc")):
        with pytest.raises(ValueError, match="needs a position"):
            table.enter(rows)
    with pytest.raises(OverflowError):
        table[-1] = 1
    with pytest.raises(TypeError):
        table.get("key")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"take\(\)"):
        del table[1]  # type: ignore[attr-defined]
    assert len(table) == 0
