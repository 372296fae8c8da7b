"""A recheck fails for exactly the positions of a corrupt entry, whatever it has verified before."""

import random

import pytest
import trio

from dledger.errors import LogDamaged
from dledger.store.log_reader import RECHECKED_SECONDS
from dledger.store.segments import segment_name
from tests.support.broker.compaction import flip_byte
from tests.support.dledger.store_kit import SEGMENT, Framer, append, fresh, some_entries


@pytest.mark.parametrize("seed", range(12))
async def test_only_the_corrupt_entry_fails(env, tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr("dledger.store.log_reader._RECHECKED_BYTES", rng.choice((1, 1000, SEGMENT)))
    monkeypatch.setattr("dledger.store.log_store.RECENT_ENTRIES_MAX", 10)
    store, entries = await fresh(env, tmp_path), some_entries(Framer(), rng, 80, 1, largest=400)
    await append(store, entries)
    store.recheck(range(store.position_end), store.last_index)
    corrupt = rng.choice(entries)
    number, offset = divmod(rng.randrange(corrupt.position, corrupt.end), SEGMENT)
    flip_byte(tmp_path / "log" / segment_name(number * SEGMENT), offset, mask=1)
    await trio.sleep(RECHECKED_SECONDS)
    for entry in rng.sample(entries, len(entries)):
        if entry is not corrupt:
            store.recheck([entry.end - 1, entry.position], store.last_index)
        with pytest.raises(LogDamaged):
            store.recheck([entry.position, rng.choice((corrupt.position, corrupt.end - 1))], store.last_index)
    await store.close()
