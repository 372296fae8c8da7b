"""`send` takes the properties of a received message, and keeps only those of the application."""

import pytest

from tests.support.client.jobs import receive
from tests.support.client.whole_cluster import whole_cluster

OWN = {"tenant": "7"}
SENDS = {
    "keyed": {"order_key": "k", "message_id": "row-1", "tag": "new", "key": "42"},
    "delayed": {"delay": 2},
    "level": {"delay_level": 1},
}


@pytest.mark.parametrize("pop", [False, True])
@pytest.mark.parametrize("kind", [*SENDS, "transactional"])
async def test_a_forwarded_message_is_like_a_new_one(tmp_path, kind, pop):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        for topic in ("jobs", "next"):
            await mq.admin.create_topic(topic, queues=1)
        if kind in SENDS:
            await mq.send("jobs", "x", properties=OWN, **SENDS[kind])
        else:
            async with mq.transaction_producer("shop", lambda _: None).transaction("jobs", "x", properties=OWN):
                pass
        async with mq.subscribe("jobs", group="g", start="first", pop=pop) as inbox:
            await inbox.send_back(first := await receive(inbox), 1)
            await inbox.send_back(retried := await receive(inbox, within_s=40), -1)
            async with mq.subscribe("%DLQ%g", group="reader", start="first") as letters:
                dead = await receive(letters)
            await mq.admin.resend_dead_letters("g")
            resent = await receive(inbox, within_s=40)
        async with mq.subscribe("next", group="h", start="first") as inbox:
            await mq.send("next", "x", properties=OWN)
            new = await receive(inbox)
            for message in (first, retried, dead, resent):
                await mq.send("next", "x", properties=message.properties | {"tenant": "8"})
                copy = await receive(inbox, within_s=0.5)
                assert (copy.properties.keys(), copy.properties["tenant"]) == (new.properties.keys(), "8")
                assert copy.message_id != message.message_id
