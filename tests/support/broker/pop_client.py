"""A POP consumer for tests on a single node, whose commits the test controls."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message import MessageExt
from quorate.remoting.message_codec import decode_stored
from quorate.remoting.pop_info import PopInfo, pop_retry_topic
from tests.support.broker.processor_rig import ProcessorRig, RigConnection

Popped = tuple[MessageExt, PopInfo]


def pop_ext(**changes: Any) -> dict[str, Any]:
    """The header of a pop of up to 32 messages, which does not wait."""
    ext = {
        "consumerGroup": "G", "topic": "T", "queueId": -1, "maxMsgNums": 32, "invisibleTime": 60_000,
        "pollTime": 0, "bornTime": 0, "initMode": 0, "expType": "TAG", "exp": "*", "order": "false",
    }  # fmt: skip
    return {**ext, **changes}


def ack_ext(info: PopInfo, **changes: Any) -> dict[str, Any]:
    """The header that acknowledges a message."""
    topic = "T" if info.kind == "0" else pop_retry_topic("G", "T", info.kind)
    ext = {
        "consumerGroup": "G", "topic": topic, "queueId": info.queue_id, "extraInfo": str(info), "offset": info.offset,
    }  # fmt: skip
    return {**ext, **changes}


class PopClient:
    """A client of the group G that pops the topic T."""

    def __init__(self, folder: Path, queues: int = 1, **changes: Any) -> None:
        self.rig = ProcessorRig(folder, **changes)
        self.rig.create_topic("T", queues)
        self.returns = self.rig.broker.reviver

    @property
    def now(self) -> float:
        return self.rig.env.clock.monotonic()

    def begin(self, code: int, ext: dict[str, Any], body: bytes = b"") -> RigConnection:
        """Make a request in a socket read of its own, and let the node propose it."""
        conn = RigConnection()
        self.rig.router.on_frames(conn, [self.rig.frame(code, ext, body)])
        self.rig.router.on_read_done()
        self.rig.group.turn()
        return conn

    def pop(self, **changes: Any) -> Command:
        return self.rig.ask(RequestCode.POP_MESSAGE, pop_ext(**changes))

    def take(self, **changes: Any) -> list[Popped]:
        """Pop messages and return each with its receipt handle."""
        return popped(self.pop(**changes))

    def bodies(self, **changes: Any) -> list[str]:
        return [message.body.decode() for message, _info in self.take(**changes)]

    def ack(self, info: PopInfo, **changes: Any) -> int:
        """Acknowledge a message and return the response code."""
        return self.rig.ask(RequestCode.ACK_MESSAGE, ack_ext(info, **changes)).code

    def change(self, info: PopInfo, invisible_ms: int) -> Command:
        """Change a message's invisible time to `invisible_ms` from now."""
        ext = ack_ext(info, invisibleTime=invisible_ms)
        return self.rig.ask(RequestCode.CHANGE_MESSAGE_INVISIBLETIME, ext)

    async def revive_due(self, after_s: float) -> None:
        """Redeliver now the messages that would become visible within `after_s`."""
        await self.returns.revive_due(self.now + after_s)
        self.settle()

    def settle(self) -> None:
        """Commit everything, including the entries that those commits cause."""
        group = self.rig.group
        quiet = 0
        while quiet < 2:
            before = len(group.entries)
            group.commit()
            quiet = quiet + 1 if len(group.entries) == before else 0


def popped(answer: Command) -> list[Popped]:
    """Decode a pop response as the Java client does, deriving missing receipt handles from the header."""
    if answer.code == ResponseCode.POLLING_TIMEOUT:
        return []
    assert answer.code == ResponseCode.SUCCESS, answer.remark
    ext = answer.ext
    starts = {tuple(row.split(" ")[:2]): int(row.split(" ")[2]) for row in ext["startOffsetInfo"].split(";")}
    offsets = {tuple(row.split(" ")[:2]): row.split(" ")[2].split(",") for row in ext["msgOffsetInfo"].split(";")}
    found: list[Popped] = []
    at = 0
    while at < len(answer.body):
        size = int.from_bytes(answer.body[at : at + 4])
        message = decode_stored(answer.body[at : at + size])
        at += size
        own = message.properties.get("POP_CK")
        kind = PopInfo.parse(own).kind if own else "0"
        key = kind, str(message.queue_id)
        assert str(message.queue_offset) in offsets[key]
        info = PopInfo(
            starts[key], int(ext["popTime"]), int(ext["invisibleTime"]), int(ext["reviveQid"]), kind, "broker-a",
            message.queue_id, message.queue_offset,
        )  # fmt: skip
        assert own in (None, str(info)) and message.topic == "T"
        found.append((message, info))
    return found
