"""`quorate import store` on recorded stores of Apache brokers, intact and damaged."""

from __future__ import annotations

import errno
import fcntl
import json
import shutil
import struct
from pathlib import Path
from typing import Any, NoReturn

import pytest

from broker.importing import convert
from broker.importing.apache_store import StoreDamaged, open_store
from broker.importing.log_writer import LogWriter
from broker.importing.pending import PendingWork
from broker.storage.records import UNIT, decode_record, find_property
from quorate.cli.exits import CHECK_FAILED, CLUSTER_ANSWERED_ERROR, USAGE
from quorate.cluster.config import default_text
from quorate.remoting.message_codec import encode_record
from tests.support.apache_stores import sample_store
from tests.support.cli import invoke
from tests.support.env import test_env

FILE_BYTES = 8_192


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return sample_store("plain", tmp_path)


def imported(store: Path, *flags: str) -> dict[str, Any]:
    result = invoke("import", "store", str(store), "--json", *flags)
    assert result.exit_code == 0, result.output
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def refusal(store: Path, exit_code: int, *flags: str) -> str:
    result = invoke("import", "store", str(store), *flags)
    assert result.exit_code == exit_code, result.output
    return result.stderr.strip()


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def test_the_report_counts_everything_and_the_source_is_unchanged(store: Path) -> None:
    before = contents(store)
    result = invoke("import", "store", "store")
    assert [line.split()[-1] for line in result.stdout.splitlines()[3:10]] == ["8", "2", "5", "79", "3", "1", "2"]
    assert "next: quorate restore ./imported" in result.stdout
    assert "the broker was called apache-p" in result.stderr
    assert "not imported: messages of deleted topics: 1" in result.stderr
    assert contents(store) == before
    assert "already holds a backup" in refusal(store, USAGE)


@pytest.mark.skipif(not hasattr(fcntl, "F_OFD_SETLK"), reason="only such a lock conflicts within one process")
def test_a_running_broker_is_refused(store: Path) -> None:
    with (store / "lock").open("r+b") as lock:
        fcntl.fcntl(lock, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 1, 0))
        assert "a broker is running" in refusal(store, USAGE)
    assert not Path("imported").exists()


def test_wrong_directories_are_refused_and_left_alone(store: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(store)
    before = contents(tmp_path)
    assert f"use {store}" in refusal(tmp_path, USAGE)
    assert refusal(store / "commitlog", USAGE).endswith(f"use {store}")
    assert "is not the store of an Apache broker, as it does not exist" in refusal(tmp_path / "nowhere", USAGE)
    assert "it is not a directory; give the directory that storePathRootDir" in refusal(store / "lock", USAGE)
    assert "is not empty" in refusal(store, USAGE, "--to", ".")
    assert "is inside the source" in refusal(store, USAGE, "--to", "link/new")
    assert 'no Raft group "b"' in refusal(store, USAGE, "--group", "b")
    assert contents(tmp_path) == before


def test_a_failed_or_killed_import_can_be_repeated(store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def disk_full(*_: object) -> NoReturn:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(convert, "finish_backup", disk_full)
        assert "No space left on device; nothing was imported" in refusal(store, CLUSTER_ANSWERED_ERROR)
    assert not list(Path("imported").iterdir())
    Path("imported/log").mkdir()
    Path("imported/log/partial").touch()
    Path("imported", convert.UNFINISHED_FILE).touch()
    assert imported(store)["messages"] == 79
    assert {path.name for path in Path("imported").iterdir()} == {"backup.json", "checkpoint", "log", "manifest"}
    assert not Path("imported/log/partial").exists()


def test_a_copy_that_lacks_a_message_fails_verification(store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    append = LogWriter.append
    monkeypatch.setattr(
        LogWriter, "append", lambda self, record, at: None if record.body == b"unread" else append(self, record, at)
    )
    assert "messages are missing" in refusal(store, CHECK_FAILED)


def end_of_log(store: Path) -> tuple[Path, int]:
    last = max((store / "commitlog").iterdir())
    data, end = last.read_bytes(), 0
    while size := int.from_bytes(data[end : end + 4]):
        end += size
    return last, end


def test_the_largest_messages_fill_several_segments_and_a_larger_one_needs_larger_segments(store: Path) -> None:
    def message(offset: int, nbytes: int) -> bytes:
        return encode_record(0, 0, offset, 0, 0, 0, bytes(20), 0, bytes(8), 0, 0, bytes(nbytes), b"payments", b"")

    (store / "abort").touch()
    last, end = end_of_log(store)
    overwrite(last, end, message(1, 4 << 20) + message(2, 4 << 20))
    Path("cluster.toml").write_text(default_text().replace('flush = "async"', f"segment_bytes = {5 << 20}"))
    assert imported(store)["messages"] == 81
    assert len(list(Path("imported/log").iterdir())) == 2
    overwrite(last, end, message(1, 5 << 20))
    assert "and the limit is 4,259,840" in refusal(store, USAGE, "--to", "other")
    Path("cluster.toml").write_text(default_text().replace('flush = "async"', f"segment_bytes = {6 << 20}"))
    shutil.rmtree("imported")
    assert imported(store)["messages"] == 80


def test_a_torn_tail_is_reported_and_skipped(store: Path) -> None:
    last, end = end_of_log(store)
    overwrite(last, end, last.read_bytes()[:100])
    report = imported(store)
    assert (report["messages"], report["lost_messages"]) == (79, 0)
    assert any("the incomplete message at the end" in warning for warning in report["warnings"])


@pytest.mark.parametrize("damage", ["flipped", "missing", "cut"])
def test_damage_within_the_log_needs_consent(store: Path, damage: str) -> None:
    second = store / "commitlog" / f"{FILE_BYTES:020d}"
    if damage == "flipped":
        overwrite(second, 88, b"?")
    elif damage == "missing":
        second.unlink()
    else:
        second.write_bytes(second.read_bytes()[:100])
    error = refusal(store, CHECK_FAILED)
    assert f"from position {FILE_BYTES} " in error
    assert "--accept-loss" in error
    report = imported(store, "--accept-loss")
    assert 0 < report["messages"] < 60
    assert report["lost_messages"] > 79 - report["messages"]


def test_messages_that_a_crashed_broker_had_not_indexed_are_imported(store: Path) -> None:
    (store / "abort").touch()
    shutil.rmtree(store / "consumequeue" / "payments")
    max((store / "consumequeue" / "orders" / "1").iterdir()).unlink()
    assert imported(store)["messages"] == 79


def test_messages_from_before_a_topic_was_created_again_are_left_out(store: Path) -> None:
    shutil.rmtree(store / "consumequeue" / "payments")
    report = imported(store)
    assert report["messages"] == 78
    assert any("ConsumeQueues of payments do not list" in warning for warning in report["warnings"])


def test_a_delay_level_keeps_the_due_time_that_the_broker_gave_it(store: Path) -> None:
    (file,) = (store / "consumequeue" / "SCHEDULE_TOPIC_XXXX" / "17").iterdir()
    position, size, due_ms = UNIT.unpack_from(file.read_bytes())
    overwrite(file, 0, UNIT.pack(position, size, due_ms + 12_345))
    imported(store)
    (segment,) = Path("imported/log").iterdir()
    data = segment.read_bytes()
    start = data.rindex(bytes.fromhex("daa320a7"), 0, data.index(b"retry-pending\x13rmq_sys_wheel_timer")) - 4
    assert find_property(decode_record(data, start).properties, b"TIMER_OUT_MS\x01") == b"%d" % (due_ms + 12_345)


def test_an_incomplete_copy_of_the_store_is_explained(store: Path) -> None:
    (store / "commitlog").rename("elsewhere")
    assert "--commitlog" in refusal(store, USAGE)
    assert imported(store, "--commitlog", "elsewhere", "--to", "first")["messages"] == 79
    shutil.rmtree(store / "consumequeue")
    assert "consumequeue is missing" in refusal(store, USAGE, "--commitlog", "elsewhere")
    (store / "config" / "consumerOffset.json").write_text('{"offsetTable":{"a@b":{0:')
    assert "consumerOffset.json cannot be parsed" in refusal(store, CHECK_FAILED, "--commitlog", "elsewhere")
    (store / "config" / "topics").mkdir()
    assert "keeps its topics in RocksDB" in refusal(store, USAGE)


def test_unsupported_state_is_reported(store: Path) -> None:
    for name, old, new in (
        ("topics.json", '"orders":{\n\t\t\t"attributes":{}', '"orders":{"attributes":{"cleanup.policy":"COMPACTION"}'),
        ("subscriptionGroup.json", '"forbiddenTable":{}', '"forbiddenTable":{"billing":{"orders":4}}'),
    ):
        file = store / "config" / name
        file.write_text(file.read_text().replace(old, new))
    warnings = " ".join(imported(store)["warnings"])
    assert "topic orders: cleanup.policy=COMPACTION is not supported" in warnings
    assert "bans of a consumer group from single topics: 1" in warnings


@pytest.mark.parametrize(("hours", "warning"), [(1, "would hide messages"), (8760, "keeps messages for 8760 hours")])
def test_only_a_longer_retention_of_a_topic_is_imported(store: Path, hours: int, warning: str) -> None:
    file, attributes = store / "config" / "topics.json", f'"orders":{{"attributes":{{"reserve.time":"{hours}"}}'
    file.write_text(file.read_text().replace('"orders":{\n\t\t\t"attributes":{}', attributes))
    (found,) = (each for each in imported(store)["warnings"] if "reserve.time" in each)
    assert warning in found and found.startswith("not imported") == (hours == 1)


def test_a_delay_level_that_is_no_number_is_explained(store: Path) -> None:
    (store / "config" / "delayOffset.json").write_text('{"offsetTable":{"x":1}}')
    assert "delayOffset.json cannot be parsed" in refusal(store, CHECK_FAILED)


@pytest.mark.parametrize("body", [b'{"c":"\xa0"}', b'{"x":' + b"[" * 100_000], ids=["not UTF-8", "nested"])
def test_an_unreadable_pop_record_is_explained(store: Path, body: bytes) -> None:
    record = decode_record(encode_record(0, 0, 0, 0, 0, 0, bytes(8), 0, bytes(8), 0, 0, body, b"revive", b""))
    with open_store(test_env().files, str(store)) as opened, pytest.raises(StoreDamaged, match="POP record at"):
        PendingWork(opened, {}).see("revive", 0, record)
