"""Calls the stock gRPC client for each JSON command on standard input. The README describes the commands."""

import itertools
import json
import os
import sys
import threading
from concurrent.futures import Future

import rocketmq
from rocketmq.grpc_protocol import FilterType

clients = {}
refs = {}  # messages, transactions and waiting callbacks, which commands name by number
numbers = itertools.count(1)
output = threading.Lock()


def emit(**line):
    with output:
        print(json.dumps(line), flush=True)


def keep(value):
    ref = next(numbers)
    refs[ref] = value
    return ref


def describe(message, ref):
    fields = {name: getattr(message, name) for name in ("message_id", "topic", "tag", "message_group")}
    fields |= {"keys": list(message.keys), "properties": dict(message.properties)}
    return {"ref": ref, "body": message.body.decode(), "attempt": message.delivery_attempt, **fields}


class Callback(rocketmq.MessageListener, rocketmq.TransactionChecker):
    """Passes a listener's or checker's message to the test, and waits for the result to return."""

    def __init__(self, client):
        self.client = client

    def ask(self, message):
        result = Future()
        emit(callback=self.client, message=describe(message, keep(result)))
        return result.result()

    def consume(self, message):
        return getattr(rocketmq.ConsumeResult, self.ask(message))

    def check(self, message):
        return rocketmq.TransactionResolution.Value(self.ask(message))


def create(c):
    keys = rocketmq.Credentials(c.get("access_key"), c.get("secret_key"))
    configuration = rocketmq.ClientConfiguration(c["endpoint"], keys, c["namespace"])
    if c["op"] == "producer":
        return rocketmq.Producer(configuration, [c["topic"]], Callback(c["client"]))
    subscription = {c["topic"]: rocketmq.FilterExpression(c["filter"], FilterType.SQL if c["sql"] else FilterType.TAG)}
    if c["op"] == "simple":
        return rocketmq.SimpleConsumer(configuration, c["group"], subscription, c["seconds"])
    return rocketmq.PushConsumer(configuration, c["group"], Callback(c["client"]), subscription)


def send(producer, c):
    message = rocketmq.Message()
    message.topic, message.body = c["topic"], c["body"].encode()
    for name in ("tag", "message_group", "priority"):
        if name in c:
            setattr(message, name, c[name])
    for key in c.get("keys", ()):
        message.keys = key  # each assignment adds a key
    for name, value in c.get("properties", {}).items():
        message.add_property(name, value)
    if "due_ms" in c:
        message.delivery_timestamp = c["due_ms"] // 1000
    transaction = producer.begin_transaction() if c.get("mode") == "transaction" else None
    receipt = producer.send_async(message).result() if c.get("mode") == "async" else producer.send(message, transaction)
    return {"message_id": receipt.message_id, "handle": receipt.recall_handle, "ref": keep(transaction)}


def run(c):
    client, kept = clients.get(c["client"]), refs.get(c.get("ref"))
    match c["op"]:
        case "producer" | "simple" | "push":
            clients[c["client"]] = client = create(c)
            client.startup()
        case "send":
            return send(client, c)
        case "commit":
            kept.commit()
        case "rollback":
            kept.rollback()
        case "recall":
            client.recall_message(c["topic"], c["handle"])
        case "receive":
            return [describe(message, keep(message)) for message in client.receive(c["count"], c["seconds"]) or ()]
        case "ack":
            client.ack(kept)
        case "change":
            client.change_invisible_duration(kept, c["seconds"])
        case "return":
            kept.set_result(c["result"])
        case "close":
            client.shutdown()
    return None


def respond(c):
    try:
        emit(id=c["id"], result=run(c))
    except Exception as error:
        emit(id=c["id"], error=f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    for line in sys.stdin:
        threading.Thread(target=respond, args=[json.loads(line)]).start()
    os._exit(0)  # the client's threads would keep the process alive
