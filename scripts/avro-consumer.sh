#!/usr/bin/env bash
# Runs tests/it/avro/consumer.py with Confluent's Python client from PyPI, kept below .dev/ (OUTBOX_DEV_DIR overrides).
set -euo pipefail

root=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd)
dir=$(realpath -m -- "${OUTBOX_DEV_DIR:-$root/.dev}")/confluent-kafka
version=2.16.2

"$root/scripts/conda-forge.sh" "$dir" python=3.12
(
    flock 9
    [ -d "$dir/lib/python3.12/site-packages/confluent_kafka-$version.dist-info" ] ||
        "$dir/bin/python" -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
            "confluent-kafka[avro]==$version" >&2
) 9>"$dir.lock"
exec "$dir/bin/python" "$root/tests/it/avro/consumer.py" "$@"
