'use strict';

// What a user of the stock Node client does, one scenario beside the other.
//
// Arguments: name server, a word that makes topics and groups unique, and the scenarios (all if none is named). Prints one
// JSON line for each and exits with 1 when one failed. The client never asks for the template topic, so the topics
// Node_<scenario>_<suffix> have to be there before; one-way sends and batches it does not have.
//
// Scenarios that call `lasting` go on for as long as INTEROP_SECONDS says, so that leaders can be killed meanwhile. What
// fails then is tried again, as an application would.

const { Consumer, Message, Producer } = require('ali-ons');

const PATIENCE_MS = 60_000;
const [ nameSrv, suffix, ...chosen ] = process.argv.slice(2);
const silent = { info() {}, warn() {}, error() {}, debug() {} };

const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));
const topicOf = name => `Node_${name}_${suffix}`;
const groupOf = name => `C_node_${name}_${suffix}`;

function check(condition, otherwise) {
  if (!condition) {
    throw new Error(otherwise);
  }
}

async function until(condition, what, patience = PATIENCE_MS) {
  const end = Date.now() + patience;
  while (!condition()) {
    check(Date.now() < end, `not within ${patience} ms: ${what()}`);
    await sleep(20);
  }
}

// `keys` has the form ACCESS_KEY:SECRET_KEY. Without it, the client signs nothing.
function settings(name, keys = '') {
  const [ accessKey, secretKey ] = keys.split(':');
  return {
    nameSrv,
    accessKey,
    secretKey,
    // Asked for, but used only to look name servers up by a URL.
    httpclient: {},
    logger: silent,
    instanceName: `${name}_${suffix}`,
    // Seconds instead of half a minute until a retry topic's route is seen.
    pollNameServerInteval: 1000,
    heartbeatBrokerInterval: 2000,
    rebalanceInterval: 1000,
    clientIP: '127.0.0.1',
  };
}

// Calls step with 0, 1, 2...: 20 times at least, and until the time is up. Resolves to the number of steps.
async function lasting(step) {
  const end = Date.now() + 1000 * Number(process.env.INTEROP_SECONDS || 0);
  let number = 0;
  for (; number < 20 || Date.now() < end; number++) {
    await step(number);
    await sleep(50);
  }
  return number;
}

// Sends what `make` returns, once more if that fails. The client changes a message that it sends, so each try has its own.
async function sendUntilDone(producer, make) {
  const end = Date.now() + PATIENCE_MS;
  for (;;) {
    try {
      return await producer.send(make());
    } catch (error) {
      if (Date.now() > end) {
        throw error;
      }
      await sleep(200);
    }
  }
}

// A client that cannot say goodbye, because the leader is away, has done its work all the same.
const close = client => client.close().catch(() => {});

async function withProducer(name, work, options = {}) {
  const producer = new Producer({
    ...settings(`p_${name}`, process.env.INTEROP_PRODUCER),
    producerGroup: `P_node_${name}_${suffix}`,
    ...options,
  });
  producer.on('error', () => {});
  await producer.ready();
  try {
    return await work(producer);
  } finally {
    await close(producer);
  }
}

// If its first look at the topic fails, as it can between two leaders, this client reports an error and never consumes.
// So a consumer that has got nothing for a while is made anew, as an application has to do it.
function consume(name, topic, filter, handler, maxReconsumeTimes = 16, logger = silent) {
  let hasBegun = false;
  const start = () => {
    const consumer = new Consumer({
      ...settings(`c_${name}`, process.env.INTEROP_CONSUMER),
      consumerGroup: groupOf(name),
      consumeFromWhere: 'CONSUME_FROM_FIRST_OFFSET',
      maxReconsumeTimes,
      logger,
    });
    consumer.on('error', () => {});
    consumer.subscribe(topic, filter, async message => {
      hasBegun = true;
      return handler(message);
    });
    return consumer;
  };
  let started = Promise.resolve(start());
  const watch = setInterval(() => {
    if (!hasBegun) {
      started = started.then(close).then(start);
    }
  }, PATIENCE_MS / 4);
  return {
    close: async () => {
      clearInterval(watch);
      await (await started).close();
    },
  };
}

async function collect(name, topic, filter, wanted) {
  const found = [];
  const bodies = new Set();
  const consumer = consume(name, topic, filter, async message => {
    found.push(message);
    bodies.add(message.body.toString());
  });
  try {
    const missing = () => wanted.filter(body => !bodies.has(body));
    await until(() => missing().length === 0, () => `${missing().length}, first ${missing()[0].slice(0, 40)}`);
    await sleep(300);
    return found;
  } finally {
    await close(consumer);
  }
}

const scenarios = {
  async retry_dlq() {
    const topic = topicOf('retry_dlq');
    await withProducer('retry', async producer => {
      const bad = new Message(topic, 'poison', 'bad');
      bad.keys = [ 'p' ];
      await producer.send(bad);
      await producer.send(new Message(topic, '', 'good'));
    });
    const attempts = [];
    const good = [];
    const consumer = consume('retry', topic, '*', async message => {
      if (message.body.toString() === 'good') {
        good.push(message);
        return;
      }
      attempts.push(message.reconsumeTimes);
      throw new Error('not today');
    }, 1);
    try {
      // This client asks for the broker's own delay, 10 s before the first redelivery.
      await until(() => attempts.length >= 2 && good.length, () => `attempts ${attempts}`);
      const deadTopic = `%DLQ%${groupOf('retry')}`;
      const dead = await collect('retry_dead', deadTopic, '*', [ 'bad' ]);
      check(attempts.join() === '0,1', `reconsume times ${attempts}`);
      check(dead[0].tags === 'poison' && dead[0].keys === 'p', 'tag or key of the dead letter');
      return `one retry, then ${deadTopic}`;
    } finally {
      await close(consumer);
    }
  },

  async sync() {
    const topic = topicOf('sync');
    const wanted = [];
    await withProducer('sync', async producer => {
      for (let i = 0; i < 20; i++) {
        const message = new Message(topic, 'tag', `sync-${i}`);
        message.keys = [ `k${i}` ];
        message.properties.colour = 'blue é';
        const result = await producer.send(message);
        check(result.sendStatus === 'SEND_OK', `status ${result.sendStatus}`);
        check(result.msgId, 'no message id');
        check(Number.isInteger(result.queueOffset), `queue offset ${result.queueOffset}`);
        wanted.push(`sync-${i}`);
      }
    });
    const found = await collect('sync', topic, '*', wanted);
    check(found.length === 20, `delivered ${found.length} times`);
    check(found.every(message => message.properties.colour === 'blue é'), 'user property');
    check(found.every(message => message.keys === `k${message.body.toString().slice(5)}`), 'keys');
    return '20 sent and consumed';
  },

  async async() {
    const topic = topicOf('async');
    const wanted = [];
    await withProducer('async', async producer => {
      const sends = [];
      for (let i = 0; i < 100; i++) {
        sends.push(producer.send(new Message(topic, '', `async-${i}`)));
        wanted.push(`async-${i}`);
      }
      const results = await Promise.all(sends);
      check(results.every(result => result.sendStatus === 'SEND_OK'), 'a send was not accepted');
    });
    await collect('async', topic, '*', wanted);
    return '100 at once, all consumed';
  },

  async ordered() {
    const topic = topicOf('ordered');
    const wanted = [];
    const queues = new Map();
    await withProducer('ordered', async producer => {
      for (let i = 0; i < 10; i++) {
        for (let order = 0; order < 5; order++) {
          const message = new Message(topic, 'order', `${order}-${i}`);
          message.shardingKey = `order-${order}`;
          const result = await producer.send(message);
          wanted.push(`${order}-${i}`);
          const queue = `${result.messageQueue.brokerName}/${result.messageQueue.queueId}`;
          queues.set(order, (queues.get(order) || new Set()).add(queue));
        }
      }
    });
    const found = await collect('ordered', topic, 'order', wanted);
    // This client takes queue number 0 for "no queue chosen", and with several broker names it picks the number only; order
    // is promised where one queue was used.
    const next = new Map();
    for (const message of found) {
      const [ order, step ] = message.body.toString().split('-').map(Number);
      if (queues.get(order).size > 1) {
        continue;
      }
      check(step === (next.get(order) || 0), `order ${order}: ${step} where ${next.get(order) || 0} was due`);
      next.set(order, step + 1);
    }
    return `${next.size} of 5 orders in one queue each, in order`;
  },

  async tag() {
    const topic = topicOf('tag');
    const wanted = [];
    await withProducer('tag', async producer => {
      const tags = [ 'new', 'paid', 'sent' ];
      for (let i = 0; i < 24; i++) {
        const tag = tags[i % 3];
        await producer.send(new Message(topic, tag, `${tag}-${i}`));
        if (tag !== 'sent') {
          wanted.push(`${tag}-${i}`);
        }
      }
    });
    const found = await collect('tag', topic, 'new || paid', wanted);
    check(found.length === wanted.length, `filtered ${found.map(message => message.body.toString())}`);
    return '16 of 24 by two tags';
  },

  async steady() {
    const topic = topicOf('steady');
    const found = [];
    const consumer = consume('steady', topic, '*', async message => {
      found.push(message.body.toString());
    });
    try {
      const wanted = [];
      const queues = new Map();
      const steps = await withProducer('steady', producer => lasting(async number => {
        for (let order = 0; order < 4; order++) {
          const result = await sendUntilDone(producer, () => {
            const message = new Message(topic, '', `${order}-${number}`);
            message.shardingKey = `order-${order}`;
            return message;
          });
          wanted.push(`${order}-${number}`);
          const queue = `${result.messageQueue.brokerName}/${result.messageQueue.queueId}`;
          queues.set(order, (queues.get(order) || new Set()).add(queue));
        }
      }));
      const missing = () => wanted.filter(body => !found.includes(body));
      await until(() => missing().length === 0, missing);
      // As in `ordered`, only orders that kept to one queue are promised to be in order. A step may come again.
      const next = new Map([ ...queues.keys() ].filter(order => queues.get(order).size === 1).map(order => [ order, 0 ]));
      for (const [ order, step ] of found.map(body => body.split('-').map(Number))) {
        check(!(step > next.get(order)), `order ${order}: ${step} where ${next.get(order)} was due`);
        if (step === next.get(order)) {
          next.set(order, step + 1);
        }
      }
      const names = new Set([ ...queues.values() ].flatMap(of => [ ...of ].map(queue => queue.split('/')[0])));
      check(next.size || names.size > 1, 'each order was in several queues');
      return `4 orders of ${steps} steps, ${next.size} of them in one queue each, in order`;
    } finally {
      await close(consumer);
    }
  },

  // The consumer fails each message once. It always fails every tenth one, which becomes a dead letter.
  async retries() {
    const topic = topicOf('retries');
    const handled = new Set();
    const poison = [];
    const bodyOf = new Map();
    let dropped = 0;
    // If a leader is killed while a message is sent back for the last time, the client logs this and drops the message.
    const warn = (text, times, limit, id) => {
      if (String(text).includes('drop it for reconsumeTimes') && poison.includes(bodyOf.get(id))) {
        poison.splice(poison.indexOf(bodyOf.get(id)), 1);
        dropped++;
      }
    };
    const consumer = consume('retries', topic, '*', async message => {
      const body = message.body.toString();
      bodyOf.set(message.msgId, body);
      check(message.reconsumeTimes > 0 && !body.startsWith('poison'), 'not today');
      handled.add(body);
    }, 1, { ...silent, warn });
    try {
      const retried = [];
      await withProducer('retries', producer => lasting(async number => {
        const body = `${number % 10 ? 'fails' : 'poison'}-${number}`;
        await sendUntilDone(producer, () => new Message(topic, '', body));
        (number % 10 ? retried : poison).push(body);
      }));
      const missing = () => retried.filter(body => !handled.has(body));
      await until(() => missing().length === 0, missing);
      await collect('retries_dead', `%DLQ%${groupOf('retries')}`, '*', poison);
      check(dropped <= poison.length, `the client dropped ${dropped} messages, more than half`);
      return `${retried.length} retried, ${poison.length} dead letters`;
    } finally {
      await close(consumer);
    }
  },

  async delay() {
    const topic = topicOf('delay');
    const wanted = [];
    const kinds = [
      { wait: 1000, delay: message => { message.delayTimeLevel = 1; } },
      { wait: 5000, delay: message => { message.delayTimeLevel = 2; } },
      // Apache's broker rounds due times down to a second.
      { wait: 2000, delay: message => { message.properties.TIMER_DELAY_SEC = '3'; } },
    ];
    const count = await withProducer('delay', producer => lasting(async number => {
      const { wait, delay } = kinds[number % kinds.length];
      const body = `${number} ${wait} ${Date.now()}`;
      await sendUntilDone(producer, () => {
        const message = new Message(topic, '', body);
        delay(message);
        return message;
      });
      wanted.push(body);
    }));
    for (const message of await collect('delay', topic, '*', wanted)) {
      const [ , wait, sentAt ] = message.body.toString().split(' ').map(Number);
      const waited = message.storeTimestamp - sentAt;
      check(waited >= wait, `${message.body} was there after ${waited} ms`);
    }
    return `${count} came after 1, 3 or 5 s, none early`;
  },

  async sql() {
    const topic = topicOf('sql');
    const wanted = [];
    const count = await withProducer('sql', producer => lasting(async number => {
      await sendUntilDone(producer, () => {
        const message = new Message(topic, '', `${number}`);
        message.properties.amount = number % 8;
        if (number % 3) {
          message.properties.colour = 'blue';
        }
        return message;
      });
      if (number % 8 > 3 && number % 3) {
        wanted.push(`${number}`);
      }
    }));
    const filter = { expressionType: 'SQL92', subString: 'amount > 3 AND colour IS NOT NULL' };
    const found = await collect('sql', topic, filter, wanted);
    const others = found.map(message => message.body.toString()).filter(body => !wanted.includes(body));
    check(!others.length, `filtered ${others}`);
    return `${wanted.length} of ${count} matched`;
  },

  // The README of the interop tests describes this scenario.
  async ordinary() {
    const topic = topicOf('ordinary');
    const sent = [];
    const inboxes = Object.entries({ all: '*', ascii: 'TagA', chinese: '订单' }).map(([ name, filter ]) => {
      const bodies = new Set();
      const consumer = consume(`ordinary_${name}`, topic, filter, async message => { bodies.add(message.body.toString()); });
      return { filter, bodies, consumer };
    });
    try {
      await withProducer('ordinary', async producer => {
        for (let round = 0; round < 3 * Number(process.env.INTEROP_ROUNDS || 3); round++) {
          for (const tag of [ 'TagA', '订单' ]) {
            sent.push(`${tag}-${sent.length}`);
            await producer.send(new Message(topic, tag, sent.at(-1)));
          }
        }
      });
      for (const { filter, bodies } of inboxes) {
        const missing = () => sent.filter(body => (filter === '*' || body.startsWith(filter)) && !bodies.has(body));
        await until(() => missing().length === 0, () => `${filter} lacks ${missing().length}`);
      }
    } finally {
      await Promise.all(inboxes.map(inbox => close(inbox.consumer)));
    }
    return `${sent.length} messages reached ${inboxes.length} consumers`;
  },

  async compressed() {
    const topic = topicOf('compressed');
    const wanted = [];
    // The client's own retries would send the compressed body as if it were the body.
    const once = { retryTimesWhenSendFailed: 0 };
    const count = await withProducer('compressed', producer => lasting(async number => {
      wanted.push(`compressed-${number} `.repeat(1000));
      await sendUntilDone(producer, () => new Message(topic, '', wanted[number]));
    }), once);
    for (const message of await collect('compressed', topic, '*', wanted)) {
      check(message.storeSize < message.body.length / 10, `${message.body.length} bytes are stored as ${message.storeSize}`);
    }
    return `${count} of 13 KB each, stored in a tenth of that`;
  },
};

async function run(name) {
  const begin = Date.now();
  let ok = true;
  let detail;
  try {
    check(scenarios[name], 'no such scenario');
    detail = await scenarios[name]();
  } catch (error) {
    ok = false;
    detail = String(error.stack);
  }
  console.log(JSON.stringify({ scenario: name, ok, ms: Date.now() - begin, detail }));
  return ok;
}

(async () => {
  const names = chosen.length ? chosen : Object.keys(scenarios);
  const results = await Promise.all(names.map(run));
  process.exit(results.every(Boolean) ? 0 : 1);
})();
