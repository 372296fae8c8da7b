// Calls the stock gRPC client for each JSON command on standard input. The README describes the commands.
'use strict';

const readline = require('node:readline');
const { ConsumeResult, FilterExpression, Producer, PushConsumer, SimpleConsumer } = require('rocketmq-client-nodejs');
const { FilterType, TransactionResolution } = require('rocketmq-client-nodejs/proto/apache/rocketmq/v2/definition_pb');

const clients = new Map();
const refs = []; // messages, transactions and waiting callbacks, which commands name by number

const keep = value => refs.push(value) - 1;
const emit = line => console.log(JSON.stringify(line));

function describe(view, ref) {
  return {
    ref, message_id: view.messageId, topic: view.topic, body: view.body.toString(), tag: view.tag, keys: view.keys,
    properties: Object.fromEntries(view.properties), message_group: view.messageGroup, attempt: view.deliveryAttempt,
  };
}

// Passes a listener's or checker's message to the test, and waits for the result to return.
function ask(c, view) {
  return new Promise(resolve => emit({ callback: c.client, message: describe(view, keep(resolve)) }));
}

async function start(c, Client, options) {
  const sessionCredentials = c.access_key && { accessKey: c.access_key, accessSecret: c.secret_key };
  const client = new Client({ endpoints: c.endpoint, namespace: c.namespace, sessionCredentials, ...options });
  clients.set(c.client, client);
  await client.startup();
}

function subscription(c) {
  const filter = new FilterExpression(c.filter, c.sql ? FilterType.SQL : FilterType.TAG);
  return { consumerGroup: c.group, subscriptions: new Map([[c.topic, filter]]) };
}

const commands = {
  producer: c => start(c, Producer, {
    topic: c.topic, checker: { check: async view => TransactionResolution[await ask(c, view)] },
  }),
  simple: c => start(c, SimpleConsumer, { ...subscription(c), awaitDuration: c.seconds * 1000 }),
  push: c => start(c, PushConsumer, {
    ...subscription(c), messageListener: { consume: async view => ConsumeResult[await ask(c, view)] },
  }),
  async send(c, producer) {
    const transaction = c.mode === 'transaction' ? producer.beginTransaction() : undefined;
    const receipt = await producer.send({
      topic: c.topic, body: Buffer.from(c.body), tag: c.tag, keys: c.keys, messageGroup: c.message_group,
      properties: c.properties && new Map(Object.entries(c.properties)), priority: c.priority,
      deliveryTimestamp: c.due_ms && new Date(c.due_ms),
    }, transaction);
    return { message_id: receipt.messageId, handle: receipt.recallHandle, ref: keep(transaction) };
  },
  commit: c => refs[c.ref].commit(),
  rollback: c => refs[c.ref].rollback(),
  recall: (c, producer) => producer.recallMessage(c.topic, c.handle),
  receive: async (c, consumer) => (await consumer.receive(c.count, c.seconds * 1000)).map(view => describe(view, keep(view))),
  ack: (c, consumer) => consumer.ack(refs[c.ref]),
  change: (c, consumer) => consumer.changeInvisibleDuration(refs[c.ref], c.seconds * 1000),
  return: c => refs[c.ref](c.result),
  close: (c, client) => client.shutdown(),
};

readline.createInterface({ input: process.stdin }).on('line', async line => {
  const c = JSON.parse(line);
  try {
    emit({ id: c.id, result: await commands[c.op](c, clients.get(c.client)) });
  } catch (error) {
    emit({ id: c.id, error: String(error) });
  }
}).on('close', () => process.exit(0));
