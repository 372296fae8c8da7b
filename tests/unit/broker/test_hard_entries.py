"""What is committed is in every member's log: nothing in it may end a group for good."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

import cbor2
import msgspec
import pytest
import trio

from broker.errors import InvariantBroken, StartupError
from broker.service import Failure, ignore_result
from broker.state.checkpoints import decode_checkpoint
from broker.state.replicated import SKIPPED_FILE, skip_entry
from broker.state.staging import Staged
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig
from quorate.remoting.codes import ResponseCode
from tests.support.broker.state_kit import Node, copy_entries, encode_checkpoint, make_node, tables_of
from tests.support.broker.state_over_raft import running
from tests.support.cli import invoke
from tests.support.env import wait_until


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return make_node(tmp_path / "n0")


# ------------------------------------------------------------------------------- operations that tables cannot take


def log_operation(node: Node, *op: Any) -> int:
    """An entry as another version logs it."""
    node.group.propose(ops=cbor2.dumps([list(op)]), staged=None)
    return len(node.group.entries)


@pytest.mark.parametrize(
    ("op", "reason"),
    [
        (("from_the_future", 1), "operation 'from_the_future' is not known"),
        (("topic_put", {"topicName": "T"}, 1, "more"), "TypeError"),
        (("topic_put", {"topicName": 7}, 1), "ValidationError"),
    ],
)
def test_an_operator_has_an_entry_skipped(node: Node, tmp_path: Path, op: tuple[Any, ...], reason: str) -> None:
    node.send_now("T", b"1")
    index = log_operation(node, *op)
    followers = []
    for name in ("n1", "n2"):
        folder = tmp_path / name
        with pytest.raises(InvariantBroken, match=f"entry {index} .*{reason}.*skip-entry {folder}/raft {index}"):
            copy_entries(node.group, make_node(folder, leading=False).group)
        (folder / "raft").mkdir()
        skip_entry(node.state.env.files, f"{folder}/raft", index, 1)
        skip_entry(node.state.env.files, f"{folder}/raft", index + 1, 9)  # a term that has no such entry
        followers.append(make_node(folder, leading=False, clock=node.clock))
        copy_entries(node.group, followers[-1].group)
        followers[-1].settle()
        assert followers[-1].state.statistics()["skipped_entries"] == 1
        assert [fields for event, fields in followers[-1].log.lines if "skipped" in event] == [
            {"entry": index, "term": 1}
        ]
    assert tables_of(followers[0].state) == tables_of(followers[1].state)


def test_an_operation_that_fails_when_it_is_applied_names_its_entry(node: Node) -> None:
    def fail(names: list[str]) -> None:
        raise KeyError(names[0])

    node.state.on_groups_changed.append(fail)
    node.state.proposer.propose_op(("group_put", SubscriptionGroupConfig(group_name="g")), ignore_result)
    with pytest.raises(InvariantBroken, match=r"entry 1 cannot be applied \(KeyError: 'g'"):
        node.group.commit()


def test_other_lines_in_the_file_of_skipped_entries_are_refused(tmp_path: Path) -> None:
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / SKIPPED_FILE).write_text("12 3\ntwelve\n")
    with pytest.raises(StartupError, match="skipped-entries has lines that"):
        make_node(tmp_path)


def test_an_entry_that_followers_could_not_read_is_rejected_before_it_is_staged(node: Node) -> None:
    wrong = TopicConfig(topic_name="T", read_queue_nums="many")  # type: ignore[arg-type]
    with pytest.raises(msgspec.ValidationError):
        node.state.proposer.propose_op(("topic_put", wrong), ignore_result)
    assert node.send_now("U").code == ResponseCode.SUCCESS, "nothing of it is left between the entries"


@pytest.mark.parametrize("then", ["send", "operation", "cut", "wait"])
def test_a_record_that_cannot_be_made_leaves_nothing_between_the_entries(node: Node, then: str) -> None:
    node.send_now("T", b"1")
    if then == "cut":
        node.put("T", b"2")
    node.group.seal()
    with pytest.raises(struct.error):
        node.state.proposer.append(b"T", 0, 0, 0, 0, b"\0" * 8, 1 << 40, b"odd", b"")
    told: list[bool] = []
    if then == "operation":
        node.state.proposer.propose_op(("topic_del", "T"), lambda failure: told.append(failure is None))
    elif then == "cut":
        node.group.cut()
        told.append(True)
    elif then == "wait":
        node.state.proposer.after_in_flight(lambda failure: told.append(failure is None))
    else:
        told.append(node.send_now("T", b"3").code == ResponseCode.SUCCESS)
    node.settle()
    assert told == [True] and node.state.in_flight.newest() is None
    assert node.send_now("T", b"4").code == ResponseCode.SUCCESS


@pytest.mark.usefixtures("contained")
def test_a_request_that_cannot_be_answered_does_not_end_the_node(node: Node) -> None:
    def fail(_failure: Failure | None) -> None:
        raise AttributeError("write")

    told: list[bool] = []
    node.state.proposer.propose_op(("group_put", SubscriptionGroupConfig(group_name="g")), fail)
    node.state.proposer.after_in_flight(fail)
    node.state.proposer.after_in_flight(lambda failure: told.append(failure is None))
    node.settle()
    assert told == [True] and node.loop.failures.count == 2


async def test_tables_of_another_form_are_made_again_from_the_log(node: Node, tmp_path: Path) -> None:
    node.send_now("T", b"1")
    await node.state.checkpoint()
    tables = decode_checkpoint(node.group.checkpoints[-1][1])
    del tables["version"]
    tables["groups"]["configs"].append({"groupName": 7})
    again = make_node(tmp_path / "again")
    assert again.state.restore(encode_checkpoint(tables)) == 0
    assert again.state.topics.get("T") is None, "nothing of the checkpoint is left"


async def test_the_subcommand_makes_a_stopped_node_skip_an_entry(tmp_path: Path) -> None:
    changes = {"segment_bytes": 65_536}
    async with running(tmp_path, clean=True, **changes) as broker:
        await broker.put_all([b"1"])
        future = cbor2.dumps([["from_the_future", 1]])
        broker.raft.position_for(len(future))
        staged = Staged(0)
        broker.state.in_flight.append(staged)
        index = broker.raft.propose(ops=future, staged=staged)
        await wait_until(lambda: broker.state.applied_index == index, what="its commit")
        broker.state.checkpoints.save = trio.lowlevel.checkpoint  # type: ignore[method-assign]
    folder = f"{tmp_path}/raft"
    with pytest.raises(BaseExceptionGroup) as ended:
        async with running(tmp_path, **changes):
            pass
    assert ended.group_contains(InvariantBroken, match=f"quorate raft skip-entry {folder} {index}")
    for arguments, told in (
        ((), "operations: from_the_future. Pass --accept-loss"),
        (("--accept-loss",), "will be skipped"),
    ):
        result = invoke("raft", "skip-entry", str(tmp_path), str(index), *arguments)
        assert told in result.output and result.exit_code == (0 if arguments else 2)
    async with running(tmp_path, **changes) as broker:
        assert broker.state.statistics()["skipped_entries"] == 1
        assert broker.state.queues.max_offset("T", 0) == 1
    assert "has no operations" in invoke("raft", "skip-entry", str(tmp_path), str(index - 1)).output
