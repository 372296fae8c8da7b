"""Backups and prunings that overlap because one of them is slow, against a mock of S3 whose clock the tests advance."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import count

import pytest

from quorate.cli.backup_bucket import STALE_AFTER_S, StoredBackup, writing
from quorate.cli.backup_files import CONTROL_FILE
from quorate.runtime.system.bucket import Bucket, BucketError
from tests.support.object_store import BUCKET, mock_store

URL = f"{BUCKET}/shop"


@pytest.fixture
def store():
    with mock_store() as started:
        yield started


@pytest.fixture
def begin(store):
    numbers = count(1)
    return lambda: writing(URL, store.variables, 1_700_000_000_000 + 1000 * next(numbers), 0, [])


@pytest.fixture
def back_up(begin):
    def run(control, keep=None):
        with begin() as writer:
            writer.finish([], control, [])
            return writer.clean_up(keep)

    return run


def newest(store):
    backup = StoredBackup(URL, store.variables)
    return backup.read_bytes(f"{backup.folder}/{CONTROL_FILE}")


@pytest.mark.parametrize("control", [b"new", b"first"], ids=["a new file", "a file of the deleted backup"])
def test_a_pruning_that_has_stalled_stops_and_spares_a_newer_backup(store, back_up, control):
    def stall(method, key):
        if method == "DELETE" and "/backups/" in key and not store.ahead_s:
            store.ahead_s = STALE_AFTER_S + 100
            back_up(control)

    back_up(b"first")
    store.refusal = stall
    with pytest.raises(BucketError, match=r"is stored as .* pruning failed: it stalled"):
        back_up(b"second", keep=1)
    assert newest(store) == control


def test_a_long_pruning_keeps_backups_out_until_it_ends(store, back_up):
    refusals = []

    def slow(method, key):
        if method == "DELETE" and "/running/" not in key:
            store.ahead_s += STALE_AFTER_S / 3
            try:
                back_up(b"0")
            except BucketError as error:
                refusals.append(str(error).partition(";")[0])

    for number in range(3):
        back_up(b"%d" % number)
    store.refusal = slow
    assert back_up(b"last", keep=1)["deleted_backups"] == 3
    assert (refusals, newest(store)) == (["another run is deleting old backups"] * 6, b"last")


@pytest.mark.parametrize("is_pruning", [True, False])
def test_a_backup_that_has_stalled_finishes_unless_a_pruning_has_begun(store, begin, is_pruning):
    with begin() as writer, ExitStack() as expected:
        store.ahead_s = STALE_AFTER_S + 100
        if is_pruning:
            Bucket(URL, store.variables).put("running/2023-11-15T000000.000Z-0000.prune", b"")
            expected.enter_context(pytest.raises(BucketError, match="another run is deleting"))
        writer.finish([], b"late", [])
    assert any("/backups/" in key for key in store.objects) != is_pruning
