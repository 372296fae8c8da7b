"""Builds the requests that begin and resolve a transaction."""

from __future__ import annotations

from typing import Any

from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of

COMMIT, ROLL_BACK, UNKNOWN = 8, 12, 0


def half_ext(topic: str, key: str, **properties: Any) -> dict[str, Any]:
    pairs = {"TRAN_MSG": "true", "PGROUP": "PG", "UNIQ_KEY": key, **properties}
    return {
        "a": "PG", "b": topic, "c": "TBW102", "d": 4, "e": 1, "f": 4, "g": 1_700_000_000_000, "h": 0,
        "i": "".join(f"{name}\x01{value}\x02" for name, value in pairs.items()), "j": 0, "k": "false", "m": "false",
    }  # fmt: skip


def send_half(rig: ProcessorRig, key: str = "K", topic: str = "T", **properties: Any) -> Command:
    ext = half_ext(topic, key, **properties)
    answer = rig.ask(RequestCode.SEND_MESSAGE_V2, ext, b"half " + key.encode(), conn=RigConnection())
    assert answer.code == ResponseCode.SUCCESS, answer.remark
    return answer


def end_ext(half: Command, decision: int, **changes: Any) -> dict[str, Any]:
    """Return the END_TRANSACTION header that a client builds from the response to its half message."""
    return {
        "producerGroup": "PG",
        "tranStateTableOffset": half.ext["queueOffset"],
        "commitLogOffset": position_of(half),
        "commitOrRollback": decision,
        "fromTransactionCheck": "false",
        "msgId": half.ext["transactionId"],
        **changes,
    }


def end(rig: ProcessorRig, half: Command, decision: int, **changes: Any) -> Command:
    return rig.ask(RequestCode.END_TRANSACTION, end_ext(half, decision, **changes))


def stored(rig: ProcessorRig, topic: str, queue_id: int = 1) -> list[Any]:
    answer = rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext(topic, 0, queueId=queue_id))
    return decode_stored_many(bytes(answer.body)) if answer.code == ResponseCode.SUCCESS else []
