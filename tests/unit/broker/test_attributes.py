"""The attributes of topics and consumer groups."""

import pytest

from quorate.grpc import messages as pb
from quorate.remoting.attributes import GROUP_ATTRIBUTES, PRIORITY_FACTOR, TOPIC_ATTRIBUTES, validate_attributes
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message_codec import encode_batch_item
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.secured import T
from tests.support.grpc.rig import grpc_rig, send_request, status_in


def set_attribute(rig, change):
    ext = {"topic": "T", "readQueueNums": 4, "writeQueueNums": 4, "perm": 6, "attributes": change}
    return rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("message.type=LITE", "FIFO"),
        ("reserve.bytes=1GB", "such as 10GiB"),
        ("reserve.time=0", "hours above 0"),
        ("hold.unread=yes", "true"),
        ("max.message.bytes=1MB", "0 to 2147483647"),
    ],
)
async def test_an_invalid_topic_attribute_is_rejected_with_its_values(tmp_path, change, named):
    rig = ProcessorRig(tmp_path)
    response = set_attribute(rig, f"+{change}")
    assert response.code == ResponseCode.INVALID_PARAMETER
    assert change in response.remark and named in response.remark
    assert rig.state.topics.get("T") is None


@pytest.mark.parametrize("text", ["101", "-1", "half", "\u0663", "9" * 5_000])
def test_an_invalid_value_that_an_earlier_release_accepted_is_stored_and_means_the_default(text):
    attributes = {"priority.factor": text, "message.type": text}
    assert validate_attributes((*GROUP_ATTRIBUTES, *TOPIC_ATTRIBUTES), attributes, {}) is None
    assert PRIORITY_FACTOR.of(attributes) == 100


def batch_of(size):
    """Return the body of a batch of one message that has `size` bytes in all."""
    return encode_batch_item(0, bytes(size - len(encode_batch_item(0, b"", b""))), b"")


@pytest.mark.parametrize(
    ("code", "fields", "body_of"),
    [
        (RequestCode.SEND_MESSAGE_V2, {}, bytes),
        (RequestCode.SEND_MESSAGE_V2, {"i": "DELAY\x011\x02"}, bytes),
        (RequestCode.SEND_MESSAGE_V2, {"i": "TRAN_MSG\x01true\x02"}, bytes),
        (RequestCode.SEND_BATCH_MESSAGE, {"m": "true"}, batch_of),
    ],
    ids=["plain", "delayed", "half", "batch"],
)
async def test_a_topic_limits_the_size_of_every_kind_of_remoting_send(tmp_path, code, fields, body_of):
    rig = ProcessorRig(tmp_path)

    def send(size):
        return rig.ask(code, {**rig.send_ext("T"), "i": "", "m": "false", **fields}, body_of(size))

    set_attribute(rig, "+max.message.bytes=100")
    for _ in range(2):  # the second send takes the fast path
        assert send(100).code == ResponseCode.SUCCESS
    rejected = send(101)
    assert rejected.code == ResponseCode.MESSAGE_ILLEGAL and "limit 100B" in rejected.remark
    set_attribute(rig, "-max.message.bytes")
    assert send(101).code == ResponseCode.SUCCESS


async def test_a_topic_limits_the_size_of_a_reply(tmp_path):
    rig = ProcessorRig(tmp_path)
    set_attribute(rig, "+max.message.bytes=100")
    rejected = rig.ask(RequestCode.SEND_REPLY_MESSAGE_V2, rig.send_ext("T"), bytes(101))
    assert rejected.code == ResponseCode.MESSAGE_ILLEGAL and "limit 100B" in rejected.remark


async def test_a_topic_cannot_raise_the_limit_of_its_raft_group(tmp_path):
    rig = ProcessorRig(tmp_path, max_message_bytes=1_024)
    set_attribute(rig, "+max.message.bytes=2000")
    codes = [rig.send("T", bytes(size)).code for size in (1_024, 1_024, 1_025)]
    assert codes == [ResponseCode.SUCCESS, ResponseCode.SUCCESS, ResponseCode.MESSAGE_ILLEGAL]


async def test_a_topic_limits_the_size_of_grpc_sends_at_every_node(tmp_path):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_topic(T, attributes="+max.message.bytes=100")
        for at in (rig.leader, rig.follower):
            sends = [await rig.call("SendMessage", send_request(body=bytes(size)), at) for size in (100, 100, 101)]
            assert [status_in(each).code for each in sends] == [pb.Code.OK, pb.Code.OK, pb.Code.MESSAGE_BODY_TOO_LARGE]
