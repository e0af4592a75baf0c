//! Changes a topic without the worker's knowledge.

use std::ffi::CStr;
use std::ptr;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::eventually;
use super::oracle::{Message, Topic};
use super::test_env::TestEnv;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes a record with the key 1 and this id to every partition, and leaves the transaction open.
pub fn open_transaction(topic: &Topic, transactional_id: &str, event_id: &str) -> BaseProducer {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", &topic.brokers)
        .set("transactional.id", transactional_id);
    let producer: BaseProducer = config
        .set("transaction.timeout.ms", "900000")
        .create()
        .unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    producer.begin_transaction().unwrap();
    for partition in 0..topic.partitions {
        let headers = OwnedHeaders::new().insert(Header {
            key: "id",
            value: Some(event_id),
        });
        let record = BaseRecord::to(&topic.name)
            .partition(partition)
            .key("1")
            .payload("")
            .headers(headers);
        producer.send(record).map_err(|(e, _)| e).unwrap();
    }
    producer.flush(TIMEOUT).unwrap();
    producer
}

pub fn delete(topic: &Topic) {
    topic.delete();
    eventually("the topic is deleted", || (!topic.exists()).then_some(()));
}

pub fn recreate(env: &mut TestEnv, partitions: i32) {
    delete(&env.topic);
    env.topic = Topic::create(&env.topic.brokers, &env.topic.name, partitions, &[]);
    // The broker lists the partitions before it leads them, and until then reports no offsets.
    env.topic.end_offsets();
}

/// Deletes the topic's records as retention would, except for the last `left` of each partition.
pub fn delete_records(env: &TestEnv, left: i64) {
    delete_records_of(&env.topic, env, left);
}

pub fn delete_records_of(topic: &Topic, env: &TestEnv, left: i64) {
    let mut offsets = TopicPartitionList::new();
    for (partition, end) in (0..).zip(topic.end_offsets()) {
        offsets
            .add_partition_offset(&topic.name, partition, Offset::Offset(end - left))
            .unwrap();
    }
    let admin: AdminClient<DefaultClientContext> = ClientConfig::new()
        .set("bootstrap.servers", env.kafka.brokers())
        .create()
        .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime
        .block_on(admin.delete_records(&offsets, &AdminOptions::new()))
        .unwrap();
}

fn ordered_producer(topic: &Topic) -> BaseProducer {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", &topic.brokers)
        .set("max.in.flight", "1");
    config.create().unwrap()
}

pub fn produce(topic: &Topic, messages: &[Message]) {
    let producer = ordered_producer(topic);
    for message in messages {
        let headers = message
            .headers
            .iter()
            .fold(OwnedHeaders::new(), |headers, (key, value)| {
                headers.insert(Header {
                    key,
                    value: value.as_ref(),
                })
            });
        let record = BaseRecord::to(&topic.name)
            .partition(message.partition)
            .headers(headers);
        let record = record
            .key(message.key.as_ref().unwrap())
            .payload(message.value.as_ref().unwrap());
        producer.send(record).map_err(|(e, _)| e).unwrap();
    }
    producer.flush(Duration::from_secs(60)).unwrap();
}

/// Writes a record with one null header, whose name need not be UTF-8.
#[allow(unsafe_code)] // `OwnedHeaders` accepts only a `str`
pub fn produce_with_header_name(topic: &Topic, partition: i32, name: &CStr) {
    let headers = OwnedHeaders::new();
    let list = ptr::from_ref(headers.as_borrowed()).cast_mut().cast();
    // SAFETY: `BorrowedHeaders` has the address of librdkafka's list, which copies the name.
    unsafe { rdkafka::bindings::rd_kafka_header_add(list, name.as_ptr(), -1, ptr::null(), 0) };
    let producer = ordered_producer(topic);
    let record = BaseRecord::to(&topic.name)
        .partition(partition)
        .key("other")
        .payload("")
        .headers(headers);
    producer.send(record).map_err(|(e, _)| e).unwrap();
    producer.flush(TIMEOUT).unwrap();
}
