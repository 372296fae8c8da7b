"""Stock mqadmin manages the users and rules of `quorate up --secure`, with its keys in conf/tools.yml."""

from __future__ import annotations

import itertools

import pytest

from benchmarks.harness import wire
from quorate.access.model import Action
from tests.support.env import HANG_S
from tests.support.interop.mqadmin import start_mqadmin
from tests.support.interop.programs import Programs
from tests.support.interop.secured import CLUSTER, administrator_keys, create_user, stored, wait_for_the_table

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

WRONG_KEY = "check signature failed"
NO_RIGHT = "has no permission"
WORKS = "20 sent and consumed"


@pytest.fixture(scope="module")
def tool(secured, tmp_path_factory):
    """mqadmin 5.3.3 with the administrator's keys."""
    with start_mqadmin(secured, tmp_path_factory.mktemp("mqadmin"), keys=administrator_keys(secured)) as mqadmin:
        yield mqadmin


@pytest.fixture(scope="module")
def use(secured, suffix, tmp_path_factory):
    """A function that sends and consumes with the stock Go client and the given keys, and returns its report."""
    numbers = itertools.count()
    home = tmp_path_factory.mktemp("home")

    def use(keys):
        wait_for_the_table(secured)
        environment = {"INTEROP_PRODUCER": keys, "INTEROP_CONSUMER": keys}
        programs = Programs(secured, f"mqadmin{next(numbers)}_{suffix}", home, environment=environment)
        return programs.outcome("go-2.1.2", "sync").detail

    return use


def address_of(target, role):
    (brokers,) = wire.query_route(target.namesrv, wire.TEMPLATE_TOPIC).brokers.values()
    return brokers[0 if role == "leader" else max(brokers)]


@pytest.fixture(params=["cluster", "leader", "follower"])
def where(request, secured):
    """The options that address a command to all brokers, or to one."""
    return ["-c", CLUSTER] if request.param == "cluster" else ["-b", address_of(secured, request.param)]


@pytest.fixture
def name(request, suffix):
    """A user name that no other test has."""
    return f"{request.node.originalname}-{request.node.callspec.id}-{suffix}"


def test_users_and_rules(tool, use, where, name):
    subject = ["-s", f"User:{name}"]
    keys = f"{name}:first-secret"
    assert "success" in tool.run("createUser", *where, "-u", name, "-p", "first-secret")
    assert NO_RIGHT in use(keys)
    tool.run("createAcl", *where, *subject, "-r", "Topic:Go_*,Group:C_go_*", "-a", "Pub,Sub", "-d", "Allow")
    assert WORKS in use(keys)

    for listing in (tool.run("getUser", *where, "-u", name), tool.run("listUser", *where, "-f", name)):
        (row,) = {tuple(line.split()) for line in listing.splitlines() if line.startswith(name)}
        assert row[-2:] == ("Normal", "enable")
        assert "first-secret" not in listing
    for listing in (tool.run("getAcl", *where, *subject), tool.run("listAcl", *where, *subject)):
        assert "Topic:Go_*" in listing and "Group:C_go_*" in listing

    tool.run("updateUser", *where, "-u", name, "-p", "second-secret")
    assert WRONG_KEY in use(keys)
    keys = f"{name}:second-secret"
    tool.run("updateUser", *where, "-u", name, "-s", "disable")
    assert "is disabled" in use(keys)
    tool.run("updateUser", *where, "-u", name, "-s", "enable")
    assert WORKS in use(keys)

    tool.run("updateAcl", *where, *subject, "-r", "Topic:Go_*", "-a", "Pub", "-d", "Deny")
    assert "the decision is deny" in use(keys)
    tool.run("deleteAcl", *where, *subject, "-r", "Topic:Go_*")
    assert "no matched policies" in use(keys)
    assert "Group:C_go_*" in tool.run("getAcl", *where, *subject)
    tool.run("deleteAcl", *where, *subject)
    assert "Group:C_go_*" not in tool.run("getAcl", *where, *subject)

    tool.run("deleteUser", *where, "-u", name)
    assert WRONG_KEY in use(keys)
    assert name not in tool.run("listUser", *where)


def test_accounts_of_version_4(secured, use, where, name, tmp_path):
    keys = f"{name}:first-secret"
    account = [*where, "-a", name, "-s", "first-secret", "-u", "SUB"]
    with start_mqadmin(secured, tmp_path, "4.9.8", administrator_keys(secured)) as old:
        assert "success" in old.run("updateAclConfig", *account, "-i", "PUB|SUB")
        assert WORKS in use(keys)
        old.run("updateAclConfig", *account, "-i", "SUB", "-t", "other=PUB")
        assert NO_RIGHT in use(keys)
        assert "sourceIps" in old.attempt("updateAclConfig", *account, "-i", "PUB|SUB", "-w", "127.0.0.1")
        assert NO_RIGHT in use(keys)
        assert "broker-a" in old.run("clusterAclConfigVersion", *where)
        assert "success" in old.run("deleteAccessConfig", *where, "-a", name)
        assert WRONG_KEY in use(keys)


def test_everyday_commands(tool, secured, suffix):
    topic, group = f"Everyday_{suffix}", f"C_everyday_{suffix}"
    leader = address_of(secured, "leader")
    assert len(tool.table("clusterList")) == 3
    assert "brokerVersionDesc" in tool.run("brokerStatus", "-b", leader)
    assert "brokerName" in tool.run("getBrokerConfig", "-b", leader)
    tool.run("updateTopic", "-c", CLUSTER, "-t", topic, "-r", "1", "-w", "1")
    tool.run("updateSubGroup", "-c", CLUSTER, "-g", group)
    wire.wait_until(lambda: wire.query_route(secured.namesrv, topic), HANG_S, f"route of {topic}")
    assert topic in tool.run("topicList").split()
    assert leader in tool.run("topicRoute", "-t", topic)

    (sent,) = tool.table("sendMessage", "-t", topic, "-p", "signed", "-k", "key")
    assert sent["Send Result"] == "SEND_OK"
    assert [row["Max Offset"] for row in tool.table("topicStatus", "-t", topic)] == ["1"]
    assert [row["Message ID"] for row in tool.table("queryMsgByKey", "-t", topic, "-k", "key")] == [sent["MsgId"]]
    assert topic in tool.run("queryMsgByUniqueKey", "-t", topic, "-i", sent["MsgId"])
    assert "signed" in tool.run("printMsg", "-t", topic)

    with secured.connect() as mq, mq.subscribe(topic, group=group, start="first") as inbox:
        inbox.receive(timeout=HANG_S).ack()
        assert tool.table("consumerConnection", "-g", group)
    tool.run("resetOffsetByTime", "-g", group, "-t", topic, "-s", "0")
    rows = tool.table("consumerProgress", "-g", group)
    assert [row["Diff"] for row in rows if row["Topic"] == topic] == ["1"]

    assert "success" in tool.run("deleteSubGroup", "-c", CLUSTER, "-g", group)
    assert "success" in tool.run("deleteTopic", "-c", CLUSTER, "-t", topic)
    assert wire.query_route(secured.namesrv, topic) is None


def test_an_ordinary_user_administers_nothing(tool, secured, suffix, tmp_path):
    topic = f"Kept_{suffix}"
    with secured.connect() as mq:
        mq.send(topic, "kept")
    keys = create_user(secured, f"ordinary-{suffix}", {f"Topic:{topic}": Action.PUB | Action.SUB})
    with start_mqadmin(secured, tmp_path, keys=keys) as ordinary:
        assert NO_RIGHT in ordinary.attempt("createUser", "-c", CLUSTER, "-u", "uninvited", "-p", "a-secret")
        assert NO_RIGHT in ordinary.attempt("deleteTopic", "-c", CLUSTER, "-t", topic)
    assert "uninvited" not in tool.run("listUser", "-c", CLUSTER)
    assert stored(secured, topic) == 1
