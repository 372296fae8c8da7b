"""Stores messages that Quorate's own client would not send."""

from __future__ import annotations

import quorate
from quorate.producer import send_fields
from quorate.remoting.codes import RequestCode
from quorate.remoting.message import Message, MessageQueue, parse_offset_msg_id

HOSTILE = "\x1b]0;text\x07\x9b2J\u202e"
"""Sets a terminal's title, clears its screen, and reverses the text that follows."""
ESCAPED = r"\u001b]0;text\u0007\u009b2J\u202e"
MICROSECONDS = 1_767_225_600_000_000


async def give_up(mq: quorate.Client, group: str, receipt: quorate.SendReceipt, **fields: str) -> None:
    """Make a sent message a dead letter of `group`, with a send-back that has the header `fields`."""
    await mq.admin.create_group(group)
    (brokers,) = (await mq.admin.cluster()).broker_addr_table.values()
    header = {"offset": parse_offset_msg_id(receipt.offset_message_id)[2], "group": group, "delayLevel": -1, **fields}
    await mq.admin.call(brokers.broker_addrs[0], RequestCode.CONSUMER_SEND_MSG_BACK, header)


async def store(
    mq: quorate.Client, topic: str, message_id: str, body: bytes, *, key: str = "k", born: int = 1, sys_flag: int = 0
) -> None:
    """Store a message in queue 0. Its key is also the name and the value of a property."""
    await mq.admin.route(topic)
    properties = f"UNIQ_KEY\x01{message_id}\x02KEYS\x01{key}\x02{key}_ms\x01{key}\x02"
    fields = send_fields("p", Message(topic=topic, body=body), MessageQueue(topic, "broker-a", 0), born, properties)
    (group,) = (await mq.admin.cluster()).broker_addr_table.values()
    await mq.admin.call(group.broker_addrs[0], RequestCode.SEND_MESSAGE_V2, {**fields, "f": sys_flag}, body=body)
