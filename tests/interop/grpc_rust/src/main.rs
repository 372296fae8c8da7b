//! Calls the stock gRPC client for each JSON command on standard input. The README describes the commands.

use std::collections::HashMap;
use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::time::Duration;

use rocketmq::conf::{ClientOption, ProducerOption, SimpleConsumerOption};
use rocketmq::model::common::{FilterExpression, FilterType};
use rocketmq::model::message::{MessageBuilder, MessageView};
use rocketmq::model::transaction::{Transaction, TransactionResolution};
use rocketmq::{Producer, SimpleConsumer};
use serde_json::{Value, json};

type Outcome = Result<Value, Box<dyn Error + Send + Sync>>;
type Table<K, V> = LazyLock<Mutex<HashMap<K, V>>>;

static PRODUCERS: Table<String, Arc<Producer>> = LazyLock::new(Default::default);
static CONSUMERS: Table<String, Arc<(SimpleConsumer, FilterExpression)>> = LazyLock::new(Default::default);
static MESSAGES: Table<u64, MessageView> = LazyLock::new(Default::default);
/// Open transactions and checkers, which wait for the command with their decision.
static WAITING: Table<u64, mpsc::Sender<Value>> = LazyLock::new(Default::default);
static LAST_REF: AtomicU64 = AtomicU64::new(0);

fn main() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for line in std::io::stdin().lines() {
        let command: Value = serde_json::from_str(&line.unwrap()).unwrap();
        let waiting = command["ref"].as_u64().and_then(|key| WAITING.lock().unwrap().remove(&key));
        if let Some(waiting) = waiting {
            waiting.send(command).unwrap();
            continue;
        }
        // A thread for each command lets it block, and needs no futures that can move between threads.
        let handle = runtime.handle().clone();
        std::thread::spawn(move || {
            let mut command = command;
            match handle.block_on(run(&mut command)) {
                Ok(result) => println!("{}", json!({"id": command["id"], "result": result})),
                Err(error) => println!("{}", json!({"id": command["id"], "error": format!("{error:?}")})),
            }
        });
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_string()
}

async fn run(c: &mut Value) -> Outcome {
    let (name, topic) = (text(&c["client"]), text(&c["topic"]));
    let consumer = || CONSUMERS.lock().unwrap()[&name].clone();
    match text(&c["op"]).as_str() {
        "producer" => {
            let mut option = ProducerOption::default();
            option.set_topics(vec![topic]);
            let client = name.clone();
            let checker = Box::new(move |_id, view| check(&client, &view));
            let mut producer = Producer::new_transaction_producer(option, client_option(c), checker)?;
            producer.start().await?;
            PRODUCERS.lock().unwrap().insert(name, Arc::new(producer));
        }
        "simple" => {
            let mut option = SimpleConsumerOption::default();
            option.set_topics(vec![topic]);
            option.set_consumer_group(text(&c["group"]));
            let mut consumer = SimpleConsumer::new(option, client_option(c))?;
            consumer.start().await?;
            let kind = if c["sql"] == true { FilterType::Sql } else { FilterType::Tag };
            let filter = FilterExpression::new(kind, text(&c["filter"]));
            CONSUMERS.lock().unwrap().insert(name, Arc::new((consumer, filter)));
        }
        "send" => return send(c).await,
        "receive" => {
            let (count, invisible) = (c["count"].as_i64().unwrap(), c["seconds"].as_u64().unwrap());
            let (consumer, filter) = &*consumer();
            let mut described = vec![];
            for view in consumer.receive_with(topic, filter, count as i32, Duration::from_secs(invisible)).await? {
                let key = LAST_REF.fetch_add(1, Ordering::Relaxed);
                described.push(describe(&view, key));
                MESSAGES.lock().unwrap().insert(key, view);
            }
            return Ok(described.into());
        }
        "ack" => {
            let view = MESSAGES.lock().unwrap().remove(&c["ref"].as_u64().unwrap()).unwrap();
            consumer().0.ack(&view).await?;
        }
        "close" => {
            let entry = CONSUMERS.lock().unwrap().remove(&name).unwrap();
            Arc::into_inner(entry).ok_or("the consumer is in use")?.0.shutdown().await?;
        }
        other => return Err(format!("unknown command {other}").into()),
    }
    Ok(Value::Null)
}

fn client_option(c: &Value) -> ClientOption {
    let mut option = ClientOption::default();
    option.set_access_url(text(&c["endpoint"]));
    if c["access_key"].is_string() {
        option.set_access_key(text(&c["access_key"]));
        option.set_secret_key(text(&c["secret_key"]));
    }
    option
}

/// Sends a message. For a transaction, this prints the result, and `c` becomes the command that ends the transaction.
async fn send(c: &mut Value) -> Outcome {
    let producer = PRODUCERS.lock().unwrap()[&text(&c["client"])].clone();
    let mut message = MessageBuilder::builder().set_topic(text(&c["topic"])).set_body(text(&c["body"]).into_bytes());
    if let Some(tag) = c["tag"].as_str() {
        message = message.set_tag(tag);
    }
    if let Some(keys) = c["keys"].as_array() {
        message = message.set_keys(keys.iter().map(text).collect());
    }
    if let Some(properties) = c["properties"].as_object() {
        message = message.set_properties(properties.iter().map(|(name, value)| (name.clone(), text(value))).collect());
    }
    if let Some(group) = c["message_group"].as_str() {
        message = message.set_message_group(group);
    }
    if let Some(due_ms) = c["due_ms"].as_i64() {
        message = message.set_delivery_timestamp(due_ms / 1000);
    }
    if c["mode"] != "transaction" {
        return Ok(json!({"message_id": producer.send(message.build()?).await?.message_id()}));
    }
    let transaction = producer.send_transaction_message(message.enable_transaction().build()?).await?;
    let (key, decision) = expect_decision();
    println!("{}", json!({"id": c["id"], "result": {"message_id": transaction.message_id(), "ref": key}}));
    *c = decision.recv()?;
    if c["op"] == "commit" {
        transaction.commit().await?;
    } else {
        transaction.rollback().await?;
    }
    Ok(Value::Null)
}

fn expect_decision() -> (u64, mpsc::Receiver<Value>) {
    let (key, (sender, receiver)) = (LAST_REF.fetch_add(1, Ordering::Relaxed), mpsc::channel());
    WAITING.lock().unwrap().insert(key, sender);
    (key, receiver)
}

/// Passes a checker's message to the test, and waits for the result to return.
fn check(client: &str, view: &MessageView) -> TransactionResolution {
    let (key, decision) = expect_decision();
    println!("{}", json!({"callback": client, "message": describe(view, key)}));
    if tokio::task::block_in_place(|| decision.recv()).unwrap()["result"] == "COMMIT" {
        TransactionResolution::COMMIT
    } else {
        TransactionResolution::ROLLBACK
    }
}

fn describe(view: &MessageView, key: u64) -> Value {
    json!({
        "ref": key, "message_id": view.message_id(), "topic": view.topic(),
        "body": String::from_utf8_lossy(view.body()), "tag": view.tag(), "keys": view.keys(),
        "properties": view.properties(), "message_group": view.message_group(), "attempt": view.delivery_attempt(),
    })
}
