#!/usr/bin/env bash
# Two independent readers of Avro records, kept below .dev/ (OUTBOX_DEV_DIR overrides):
#
#   avro-readers.sh fetch
#   avro-readers.sh python ARGUMENT..   run tests/it/avro/consumer.py with Confluent's client from PyPI
#   avro-readers.sh java ARGUMENT..     run tests/it/avro/ReadRecords.java with Apache Avro from Maven
#   avro-readers.sh with-psycopg        add psycopg for the benchmark's poller, and print the path of that Python
set -euo pipefail

root=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd)
dev=$(realpath -m -- "${OUTBOX_DEV_DIR:-$root/.dev}")
client=$dev/confluent-kafka
version=2.16.2

fetch() {
    "$root/scripts/install/maven.sh" jars "$dev/avro-java" org.apache.avro:avro:1.12.2
    "$root/scripts/install/conda-forge.sh" "$client" python=3.15
    (
        flock 9
        [ -d "$client/lib/python3.15/site-packages/confluent_kafka-$version.dist-info" ] ||
            "$client/bin/python" -I -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
                "confluent-kafka[avro]==$version" >&2
    ) 9>"$client.lock"
}

case ${1:-} in
    fetch) fetch ;;
    python) fetch; exec "$client/bin/python" -I "$root/tests/it/avro/consumer.py" "${@:2}" ;;
    with-psycopg)
        fetch
        "$client/bin/python" -I -c 'import psycopg' 2>/dev/null ||
            "$client/bin/python" -I -m pip install --quiet --disable-pip-version-check --root-user-action ignore 'psycopg[binary]>=3.3,<4' >&2
        echo "$client/bin/python"
        ;;
    java)
        fetch
        exec "$("$root/scripts/install/java.sh" home)/bin/java" -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$dev/avro-java/*" \
            "$root/tests/it/avro/ReadRecords.java" "${@:2}"
        ;;
    *) sed -n '4,7s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2 ;;
esac
