"""An attribute can be set once every member honours it."""

import pytest

import quorate
from tests.support.client.whole_cluster import whole_cluster


@pytest.mark.parametrize(
    ("create", "name", "value", "since"),
    [
        ("create_topic", "max.message.bytes", 10, 5),
        ("create_topic", "message.type", "PRIORITY", 4),
        ("create_group", "priority.factor", 50, 4),
    ],
)
async def test_an_attribute_waits_for_the_first_release_that_honours_it(
    tmp_path, monkeypatch, create, name, value, since
):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        oldest = since - 1
        monkeypatch.setattr(cluster.nodes["n0"].group, "older_members", lambda version: ["n1"] * (version > oldest))
        with pytest.raises(quorate.QuorateError, match=f"n1 cannot honour {name}"):
            await getattr(mq.admin, create)("orders", attributes={name: value})
        oldest = since
        await getattr(mq.admin, create)("orders", attributes={name: value})
