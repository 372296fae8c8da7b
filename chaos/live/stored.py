"""Reads all messages of a topic, for the checks at the end of a run."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

import quorate

READ_AT_ONCE: Final = 32


async def messages_in(reader: quorate.PullConsumer, topic: str) -> AsyncIterator[quorate.MessageExt]:
    """Yield the topic's messages, one queue after the other."""
    for queue in await reader.queues(topic):
        offset, end = await reader.min_offset(queue), await reader.max_offset(queue)
        while offset < end:
            found = await reader.pull(queue, offset, max_messages=READ_AT_ONCE)
            for message in found.messages:
                yield message
            offset = found.next_offset
