"""The replicated control plane without its network: unpickling, dumps, limits and late outcomes."""

from __future__ import annotations

import pickle
from pathlib import Path

import pytest
import trio

from namesrv.mirror import MirrorDamaged, pack
from namesrv.registry import OutcomeUnknown
from namesrv.registry_pysyncobj import FAIL_REASON, _loads, _Machine, password_for, read_dump_file
from tests.support.env import test_env
from tests.support.replicated_registry import Member, Touch


def test_unpickling_knows_no_class(tmp_path: Path) -> None:
    trap = tmp_path / "executed"
    with pytest.raises(pickle.UnpicklingError, match=r"io\.open does not belong"):
        _loads(pickle.dumps(Touch(trap), 2))
    for hostile in (b"cos\nsystem\n(S'true'\ntR.", b"c__builtin__\neval\n(S'1'\ntR.", b"cposix\nsystem\n."):
        with pytest.raises(pickle.UnpicklingError):
            _loads(hostile)
    assert not trap.exists()
    message = {"type": "append_entries", "term": 3, "entries": [(b"\x00\xff", 1, 2)], "x": None, "y": ("a", 1.5)}
    assert _loads(pickle.dumps(message, 2)) == message


def test_every_module_of_the_library_uses_the_restricted_unpickler() -> None:
    import pysyncobj.journal
    import pysyncobj.serializer
    import pysyncobj.syncobj
    import pysyncobj.tcp_connection

    assert pysyncobj.journal.loads is _loads
    for module in (pysyncobj.serializer, pysyncobj.syncobj, pysyncobj.tcp_connection):
        assert module.pickle.loads is _loads


def test_dumps_are_checked(tmp_path: Path) -> None:
    handed: list[bytes] = []
    files = test_env(tmp_path).files
    machine = _Machine(files, handed.append)
    import cbor2

    machine.apply(b"1", cbor2.dumps(["kv_put", "ns", "k", "v"]))
    path = str(tmp_path / "dump")
    machine.write_dump(path, ((b"cmd", 5, 2), (b"cmd", 4, 2), {"members"}))
    other = _Machine(files, handed.append)
    assert other.read_dump(path) == ((b"cmd", 5, 2), (b"cmd", 4, 2), set())
    assert other.state.kv == {"ns": {"k": "v"}}
    assert len(handed) == 2
    data = bytearray((tmp_path / "dump").read_bytes())
    data[20] ^= 1
    for bad in (bytes(data), b"", pack(b"\xff"), pack(cbor2.dumps([1, [], []])), pack(cbor2.dumps(7))):
        (tmp_path / "dump").write_bytes(bad)
        with pytest.raises(MirrorDamaged):
            read_dump_file(files, path)


def test_a_state_that_grows_too_large_is_refused_everywhere_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    import cbor2

    monkeypatch.setattr("namesrv.registry_pysyncobj.CONTROL_STATE_BYTES", 200)
    machine = _Machine(test_env().files, lambda snapshot: None)
    assert machine.apply(b"1", cbor2.dumps(["kv_put", "ns", "k", "v"])) == (1, True)
    assert "would hold more" in str(machine.apply(b"2", cbor2.dumps(["kv_put", "ns", "k", "v" * 200])))
    assert machine.state.kv == {"ns": {"k": "v"}}


def test_other_machines_need_a_secret_and_encryption() -> None:
    loopback = [("127.0.0.1", 1), ("::1", 2), ("localhost", 3)]
    assert password_for(loopback, None) is None
    assert password_for(loopback, "secret") == "secret"
    assert password_for([("10.0.0.1", 1)], "secret") == "secret"
    for host in ("10.0.0.1", "ns1.example"):
        with pytest.raises(ValueError, match="needs a secret"):
            password_for([*loopback, (host, 4)], None)


@pytest.mark.parametrize("is_answered", [True, False])
async def test_a_change_whose_outcome_comes_too_late_may_have_taken_effect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_answered: bool
) -> None:
    """A quorum has it, but this name server does not show it yet; or a leader has only just been found."""
    registry = Member("a", {"a": ("127.0.0.1", 1), "b": ("127.0.0.1", 2)}, tmp_path).registry

    async def propose_once(_request_id: bytes, _data: bytes) -> tuple[tuple[int, bool], int]:
        await trio.sleep(0 if is_answered else 9)
        return (1, True), FAIL_REASON.SUCCESS

    monkeypatch.setattr(registry, "_propose_once", propose_once)
    with pytest.raises(OutcomeUnknown):
        await registry.propose(("wipe", "broker-a"))
