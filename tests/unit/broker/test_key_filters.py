"""Filters let a search of the key index skip segments, and never hide a message."""

from __future__ import annotations

import random
from array import array
from unittest.mock import patch

import pytest

from broker.storage import key_filters, key_index
from broker.storage.key_index import KeyIndex, index_key
from quorate.runtime.files import RealFiles
from tests.support.broker.compaction import flip_byte
from tests.support.env import run_inline

KEYS = 8_192
"""The smallest segment size at which a filter covers 64 segments."""
FALSE_MATCHES = 3
SEEDS = random.Random()
WANTED = index_key(b"T", b"wanted")


@pytest.fixture(autouse=True)
def same_seeds():
    SEEDS.seed(0)


def salt(nbytes):
    return SEEDS.randbytes(nbytes)


async def filled(folder, segments, wanted_in, index=None, first=0):
    """Each segment holds one message with random keys. Its position is the segment's number."""
    index, rng = index or KeyIndex(RealFiles(), str(folder), segment_keys=KEYS), random.Random(first)
    for number in range(first, first + segments):
        hashes = array("I", rng.randbytes(4 * KEYS))
        if number in wanted_in:
            hashes[number % KEYS] = WANTED
        index.extend(hashes, [number] * KEYS, 1_000)
        await index.persist(run_inline)
        await index.add_filter(salt, run_inline)
    return index


def search(index):
    """Return the positions of the wanted key, and the number of segments that were read."""
    with patch.object(key_index, "_read_rows", side_effect=key_index._read_rows) as reads:
        return index.lookup("T", "wanted", 64, 0, 1_000), reads.call_count


def is_found_quickly(index, position):
    found, reads = search(index)
    return found == [position] and reads <= 1 + FALSE_MATCHES


def filter_files(folder):
    return sorted((folder / "index").glob("*.filter"))


async def test_the_keys_of_others_add_almost_no_reads_to_a_search(tmp_path):
    index = await filled(tmp_path, 256, {0, 63, 64, 255})
    found, reads = search(index)
    assert found == [255, 64, 63, 0] and reads <= 4 + FALSE_MATCHES
    assert sum(not is_match for _at, is_match in index.scan({WANTED}, 1 << 62, 0, 1_000)) <= reads + 4
    assert [at for at, is_match in index.scan({WANTED, 1, 2}, 64, 0, 1_000) if is_match] == [63, 0]


@pytest.mark.parametrize("keys", [1, 33, 5_000])
def test_a_filter_has_every_added_hash_and_is_the_same_without_the_extension(tmp_path, keys):
    hashes = array("I", [0, 2**32 - 1]) + array("I", random.Random(keys).randbytes(4 * keys))
    blocks, seed = key_filters.blocks_for(keys), 2**64 - keys
    words, in_python = key_filters.new_filter(blocks), key_filters.new_filter(blocks)
    for bit in 0, 63:
        key_filters.add_to_filter(words, seed, hashes, bit)
        with patch.object(key_filters, "hot", None):
            key_filters.add_to_filter(in_python, seed, hashes, bit)
    assert words == in_python
    (tmp_path / "filter").write_bytes(key_filters.encode_filter(words, seed))
    file = RealFiles().open(str(tmp_path / "filter"))
    assert {key_filters.read_candidates(file, seed, blocks, [each]) for each in hashes} == {1 | 1 << 63}
    file.close()


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.unlink(),
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(bytes(path.stat().st_size)),
        lambda path: path.write_bytes(path.read_bytes()[4_100:] + bytes(4_100)),
    ],
    ids=["missing", "empty", "zeros", "shifted"],
)
async def test_a_damaged_filter_hides_nothing_and_is_built_again(tmp_path, damage):
    index = await filled(tmp_path, 64, {5})
    damage(*filter_files(tmp_path))
    assert search(index) == ([5], 64)
    assert await index.add_filter(salt, run_inline)
    assert is_found_quickly(index, 5) and len(index.collect_dropped()) == 1


async def test_the_file_of_another_filter_hides_nothing(tmp_path):
    index = await filled(tmp_path, 128, {5, 70})
    first, second = filter_files(tmp_path)
    first.write_bytes(second.read_bytes())
    assert search(index)[0] == [70, 5]


async def test_keys_that_fill_a_block_of_one_filter_do_not_fill_it_in_another(tmp_path):
    (known,) = (await filled(tmp_path / "own", 64, ()))._filters
    block = key_filters._place_of(WANTED, *known)[0]
    chosen = [each for each in range(100_000) if key_filters._place_of(each, *known)[0] == block]
    index = KeyIndex(RealFiles(), str(tmp_path), segment_keys=KEYS)
    for number in range(64):
        index.extend((chosen * KEYS)[:KEYS], [number] * KEYS, 1_000)
    await index.persist(run_inline)
    assert await index.add_filter(salt, run_inline) and search(index) == ([], 0)


@pytest.mark.parametrize("may_merge", [False, True])
async def test_a_paused_search_finds_the_keys_of_a_segment_that_is_rewritten_meanwhile(tmp_path, may_merge):
    index = await filled(tmp_path, 4, {0, 1, 3})
    found = (at for at, is_match in index.scan({WANTED}, 1 << 62, 0, 1_000) if is_match)
    assert next(found) == 3
    for number, segment in enumerate(index.segments_before(2)):
        (kept := key_index.Rows()).extend(index.rows_of(segment), number, number + 1)
        await index.replace(segment, kept, run_inline, may_merge=may_merge)
    for path in index.collect_dropped():
        RealFiles().unlink(path)
    assert list(found) == [1, 0]


async def test_a_damaged_segment_is_reported_instead_of_filtered(tmp_path):
    index = await filled(tmp_path, 63, {5})
    flip_byte(tmp_path / "index" / f"{5:020d}", 64, mask=1)
    await filled(tmp_path, 1, (), index, first=63)
    assert [segment.first_position for segment in index.lost] == [5] and not filter_files(tmp_path)


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "previous release"])
async def test_a_restart_keeps_the_filters_that_the_checkpoint_lists(tmp_path, is_listed):
    snapshot = (await filled(tmp_path, 64, {5})).snapshot()
    again = KeyIndex(RealFiles(), str(tmp_path), segment_keys=KEYS)
    assert again.restore({name: value for name, value in snapshot.items() if is_listed or name != "filters"})
    assert len(filter_files(tmp_path)) == is_listed
    assert await again.add_filter(salt, run_inline) is not is_listed
    assert is_found_quickly(again, 5)


async def test_the_checkpoint_of_a_node_with_other_filters_hides_nothing(tmp_path):
    await filled(tmp_path / "own", 65, {5})
    other = await filled(tmp_path / "other", 1, {5})
    other.trim(1)
    for segment in (await filled(tmp_path / "other", 64, {5}, other, first=1)).segments_before(99):
        assert segment.filter_bit == segment.first_position - 1
    own = KeyIndex(RealFiles(), str(tmp_path / "own"), segment_keys=KEYS)
    assert own.restore(other.snapshot())
    assert search(own)[0] == [5] and await own.add_filter(salt, run_inline)


async def test_a_filter_is_deleted_with_most_of_its_segments(tmp_path):
    index = await filled(tmp_path, 64, {60})
    (old,) = map(str, filter_files(tmp_path))
    index.trim(48)
    assert old not in index.collect_dropped()
    index.trim(49)
    assert old in index.collect_dropped() and search(index) == ([60], 15)
    assert is_found_quickly(await filled(tmp_path, 49, (), index, first=64), 60)
