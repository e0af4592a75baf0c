"""consumer.py BROKERS REGISTRY TOPIC COUNT: prints COUNT records as Confluent's deserializer reads them, one JSON line each."""

import json
import sys
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext


def typed(value: object) -> str:
    """Shows a value that JSON has no type for, with the type that the deserializer gave it."""
    return f"{type(value).__name__} {value}"


def main(brokers: str, registry: str, topic: str, count: int) -> None:
    deserialize = AvroDeserializer(SchemaRegistryClient({"url": registry}))
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": topic, "enable.auto.commit": False})
    partitions = consumer.list_topics(topic, timeout=60).topics[topic].partitions
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in partitions])
    deadline = time.monotonic() + 120
    while count > 0:
        if time.monotonic() > deadline:
            sys.exit(f"{count} records did not arrive")
        message = consumer.poll(1)
        if message is None or message.error():
            continue
        key = deserialize(message.key(), SerializationContext(topic, MessageField.KEY))
        value = deserialize(message.value(), SerializationContext(topic, MessageField.VALUE))
        print(json.dumps({"key": key, "value": value}, default=typed))
        count -= 1
    consumer.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]))
