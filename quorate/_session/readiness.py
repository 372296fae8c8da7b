"""Checks whether the brokers can serve a client's topics."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from quorate.pull import query_offset
from quorate.remoting.codes import SYSTEM_TOPIC_TEMPLATE, RequestCode
from quorate.remoting.message import MessageQueue

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance


async def check_topics(
    client: ClientInstance, named: Collection[str], subscribed: Collection[tuple[str, str]], timeout: float
) -> None:
    """Raise a QuorateError unless each Raft group of the topics has a leader, and allows the client to use them.

    `subscribed` has pairs of a topic and its consumer group. A `named` topic need not exist if a send would create it.
    Without any topic, a name server has to respond.
    """
    if not named and not subscribed:
        await client.routes.ask_name_server(SYSTEM_TOPIC_TEMPLATE)
    for topic, group in sorted({*((topic, "") for topic in named), *subscribed}):
        route = await client.routes.get(topic, for_publish=not group)
        for name in sorted({*route.members, *(queue.broker_name for queue in route.selectable)}):
            # Only a leader that a quorum confirms responds to this, and any right on the topic allows it.
            fields = {"topic": topic, "queueId": 0}
            await client.call_group(name, topic, RequestCode.GET_MAX_OFFSET, fields, timeout=timeout)
            if group:
                await query_offset(client, group, MessageQueue(topic, name, 0), timeout=timeout, is_held=True)
