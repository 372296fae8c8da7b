"""QUERY_MESSAGE by tag, as `mqadmin` 5.5 sends it."""

from __future__ import annotations

from broker.monitoring import search
from broker.storage.records import decode_record
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message import java_hash
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.secured import T
from tests.support.grpc.rig import grpc_rig, send_request


async def test_a_query_by_tag_returns_the_newest_messages_with_that_tag(tmp_path, monkeypatch):
    monkeypatch.setattr(search, "_UNITS_PER_STEP", 2)
    assert java_hash("Aa") == java_hash("BB")
    async with grpc_rig(tmp_path) as rig:
        for number, tag in enumerate(["Aa", "Aa", "BB", "Aa", *["other"] * 20]):
            await rig.ok("SendMessage", send_request(body=b"%d" % number, tag=tag, keys=["key"]))

        positions = {}

        async def query(key, index_type="T", **fields):
            ext = {"topic": T, "key": key, "maxNum": 64, "beginTimestamp": 0, "endTimestamp": 2**63 - 1, **fields}
            request = rig.remoting.request(RequestCode.QUERY_MESSAGE, {**ext, "indexType": index_type})
            response = await rig.remoting.invoke(rig.cluster.address(rig.leader), request, 3)
            data, found = bytes(response.body), []
            assert response.code == (ResponseCode.SUCCESS if data else ResponseCode.QUERY_NOT_FOUND)
            while data:
                size = int.from_bytes(data[:4], "big")
                found.append(int(bytes((record := decode_record(data[:size])).body)))
                positions[found[-1]] = record.physical_offset
                data = data[size:]
            return found

        assert await query("Aa") == [0, 1, 3]
        assert await query("other", maxNum=2) == [22, 23]
        assert await query("other", maxNum=2, lastKey=f"0@{T}@T@other@id@{positions[22]}") == [20, 21]
        assert await query("Aa", endTimestamp=1) == await query("key") == await query("Aa", "K") == []
        assert await query("key", "K", maxNum=1) == [23]


async def test_a_query_by_tag_looks_past_a_page_of_messages_with_the_same_hash(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        for tag in ["Aa", *["BB"] * 10]:
            await rig.ok("SendMessage", send_request(body=tag.encode(), tag=tag))
        ext = {"topic": T, "key": "Aa", "maxNum": 2, "beginTimestamp": 0, "endTimestamp": 2**63 - 1, "indexType": "T"}
        (response,) = await rig.admin(RequestCode.QUERY_MESSAGE, ext)
        assert [each.body for each in decode_stored_many(response.body)] == [b"Aa"]
