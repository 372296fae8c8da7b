"""The fragments of the clients' guide for remoting clients work as printed, with only the address replaced.

Each is placed in a program that adds the imports, and the calls that the fragment leaves out.
"""

from __future__ import annotations

import pytest

from tests.support.interop.examples import run_example
from tests.support.interop.mqadmin import start_mqadmin
from tests.support.interop.secured import ca_of, java_tls, stored, wait_for_the_table
from tests.support.interop.target import make_topics, our_cluster
from tests.support.procedures.guides import section
from tests.support.procedures.shell import open_shell

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

ADDRESS = "127.0.0.1:9876"
CONNECTING, KEYS = (section("guides/clients.md", heading) for heading in ("Connecting", "Keys and TLS"))
JAVA = """
import org.apache.rocketmq.acl.common.*;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.remoting.RPCHook;

public class Example {
    public static void main(String[] arguments) throws Exception {
        %s
        System.exit(0);
    }
}
"""
JAVA_CONSUMER = f"""
var consumer = new DefaultMQPushConsumer("billing");
consumer.setNamesrvAddr("{ADDRESS}");
consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
{CONNECTING.inline("consumer.")};
consumer.subscribe("orders", "*");
var received = new java.util.concurrent.LinkedBlockingQueue<Message>();
consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {{
    received.addAll(messages);
    return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
}});
consumer.start();
System.out.println(received.take().getProperty("POP_CK") == null ? "pulled" : "popped");
"""
GO = """
package main

import (
	"context"
	"os"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

func main() {
	%s
	if err == nil {
		err = p.Start()
	}
	if err == nil {
		_, err = p.SendSync(context.Background(), primitive.NewMessage("orders", []byte("hello")))
	}
	if err != nil {
		panic(err)
	}
}
"""
NODE = """
const { Message, Producer } = require('ali-ons');
%s
producer.ready().then(() => producer.send(new Message('orders', '', 'hello'))).then(() => process.exit(0));
"""
PYTHON = f"""
import os

from rocketmq.client import Message, Producer

%s
producer.set_namesrv_addr("{ADDRESS}")
producer.start()
message = Message("orders")
message.set_body("hello")
producer.send_sync(message)
os._exit(0)  # the library's threads would delay an ordinary exit
"""
JAVA_WITH_KEYS = KEYS.block("java") + CONNECTING.block("java").partition("\n")[2]
WITH_KEYS = {
    "java-4.9.8": ("Example.java", JAVA % JAVA_WITH_KEYS),
    "java-5.3.3": ("Example.java", JAVA % JAVA_WITH_KEYS),
    "go-2.1.2": ("example.go", GO % KEYS.block("go")),
    "node-3.12.0": ("example.js", NODE % KEYS.block("js")),
    "python-0.4.4": ("example.py", PYTHON % KEYS.block("python")),
}


@pytest.fixture
def open_cluster(tmp_path_factory):
    """A new cluster, in which the guide's topic and group do not exist yet."""
    yield from our_cluster(tmp_path_factory.mktemp("open"), 1)


@pytest.fixture(scope="module")
def shop_cluster(tmp_path_factory):
    """A secured cluster that no other module uses, because the guide's names are not unique."""
    yield from our_cluster(tmp_path_factory.mktemp("shop"), 1, secure=True)


@pytest.fixture(scope="module")
def secret(shop_cluster):
    """The secret key of the user `shop`, who may send to `orders`."""
    make_topics(shop_cluster, ["orders"])
    user = shop_cluster.quorate("user", "create", "shop", "--produce", "orders")
    wait_for_the_table(shop_cluster)
    return user["secret_key"]


def test_java_sends_a_message_and_pops_it_after_the_mqadmin_command(open_cluster, tmp_path):
    namesrv, program = open_cluster.namesrv, tmp_path / "Example.java"
    program.write_text(JAVA % CONNECTING.block("java").replace(ADDRESS, namesrv))
    run_example("java-5.3.3", program)
    with open_cluster.connect() as mq:
        assert [(each.properties["TAGS"], each.body) for each in mq.admin.query_by_key("orders", "42")] == [
            ("new", b"hello")
        ]

    with start_mqadmin(open_cluster, tmp_path) as mqadmin, open_shell(tmp_path) as shell:
        script = f"{CONNECTING.inline('mqadmin clusterList')}\n{CONNECTING.block('')}"
        assert "broker-a" in shell.run(mqadmin.shell_function + script.replace(ADDRESS, namesrv))
    program.write_text(JAVA % JAVA_CONSUMER.replace(ADDRESS, namesrv))
    assert "popped" in run_example("java-5.3.3", program)


@pytest.mark.parametrize("client", WITH_KEYS)
def test_a_producer_with_keys_sends_to_a_secured_cluster(shop_cluster, secret, tmp_path, client):
    name, text = WITH_KEYS[client]
    (tmp_path / name).write_text(text.replace(ADDRESS, shop_cluster.namesrv))
    before = stored(shop_cluster, "orders")
    run_example(client, tmp_path / name, SHOP_SECRET=secret, **java_tls(ca_of(shop_cluster)))
    assert stored(shop_cluster, "orders") == before + 1
