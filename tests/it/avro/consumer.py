"""consumer.py BROKERS REGISTRY TOPIC COUNT: prints COUNT records as Confluent's deserializer reads them, in the format of generated.rs."""

import json
import struct
import sys
import time
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from uuid import UUID

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext

EPOCH = datetime(1970, 1, 1)


def shown(value: object) -> object:
    """Replaces each value that JSON has no exact type for with the name of its type and an exact text."""
    match value:
        case tuple((_, branch)):
            return shown(branch)
        case dict():
            return {name: shown(member) for name, member in value.items()}
        case list():
            return [shown(item) for item in value]
        case bytes():
            return f"bytes {value.hex()}"
        case float():
            return f"float {struct.unpack('q', struct.pack('d', value))[0]}"
        case Decimal():
            sign, digits, exponent = value.as_tuple()
            return f"decimal {Decimal((sign, digits, 0))}e-{-int(exponent)}"
        case UUID():
            return f"uuid {value}"
        case datetime(tzinfo=None):
            return f"local-timestamp {(value - EPOCH) // timedelta(microseconds=1)}"
        case datetime():
            return f"timestamp {(value - EPOCH.replace(tzinfo=UTC)) // timedelta(microseconds=1)}"
        case date():
            return f"date {(value - EPOCH.date()).days}"
        case time_of_day():
            return f"time {(datetime.combine(EPOCH, value) - EPOCH) // timedelta(microseconds=1)}"
    return value


def main(brokers: str, registry: str, topic: str, count: int) -> None:
    deserialize = AvroDeserializer(SchemaRegistryClient({"url": registry, "timeout": 60}), return_record_name=True)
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
        # A record in a union comes with its name, which is shown only at the root.
        is_named = isinstance(value, tuple) and isinstance(value[1], dict)
        print(json.dumps([shown(key), [value[0], shown(value)] if is_named else shown(value)]))
        count -= 1
    consumer.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]))
