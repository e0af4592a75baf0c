"""A batching outbox poller: poller.py URL BROKERS TOPIC.

Each round reads the pending rows in id order, publishes them, waits for the acknowledgements, and marks
them with one UPDATE. It sleeps only after a round that was not full.
"""

import sys
import time

import psycopg
from confluent_kafka import Producer

ROUND_ROWS = 5000
INTERVAL_S = 0.1

PENDING = """SELECT id, event_id::text, order_id::text, revision::text, event_type, payload::text
             FROM outbox_event WHERE published_at IS NULL ORDER BY id LIMIT %s"""
MARK = "UPDATE outbox_event SET published_at = now() WHERE published_at IS NULL AND id = ANY (%s::bigint[])"


def main(url: str, brokers: str, topic: str) -> None:
    failures: list[object] = []
    producer = Producer({
        "bootstrap.servers": brokers,
        "enable.idempotence": True,
        "partitioner": "murmur2_random",
        "delivery.report.only.error": True,
        "on_delivery": lambda error, _record: failures.append(error),
    })
    with psycopg.connect(url, autocommit=True, application_name="poller") as connection:
        while True:
            rows = connection.execute(PENDING, [ROUND_ROWS]).fetchall()
            for _, event_id, key, revision, event_type, payload in rows:
                headers = [("id", event_id), ("eventType", event_type), ("revision", revision)]
                producer.produce(topic, payload, key, headers=headers)
            if rows:
                producer.flush()
                if failures:
                    sys.exit(f"a delivery failed: {failures[0]}")
                # An array literal is far cheaper for psycopg than a list.
                connection.execute(MARK, ["{" + ",".join(str(row[0]) for row in rows) + "}"])
            if len(rows) < ROUND_ROWS:
                time.sleep(INTERVAL_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
