#!/usr/bin/env bash
# make bench: builds the worker in release mode and benchmarks it; see docs/benchmarks.md.
# Writes target/bench/. Exits with 1 if any run failed or lost an event.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

features=$(scripts/cargo-features.sh)
if [ -z "${OUTBOX_TAILER_PROGRAM:-}" ]; then
    cargo build --quiet --release --features "$features,bare-producer"
    OUTBOX_TAILER_PROGRAM=$(realpath "${CARGO_TARGET_DIR:-target}/release/outbox-tailer")
    export OUTBOX_TAILER_PROGRAM
fi
# The single broker gets the heap of the cluster's brokers, so that garbage collection does not set its p99.
export KAFKA_HEAP_OPTS='-Xms1g -Xmx1g -XX:+UseSerialGC'
# The harness shares the tests' build, which saves compiling librdkafka a third time. Only it and the crates that
# generate the load and read the topics and spans are optimized, because they compete with the contenders for CPU time.
optimized=()
for package in postgres tokio-postgres tokio bytes rdkafka prost opentelemetry-proto; do
    optimized+=(--config "profile.dev.package.$package.opt-level=1")
done
harness=$(cargo rustc --quiet --bench bench --profile test --features "$features,real-servers" "${optimized[@]}" "$@" \
    --message-format json-render-diagnostics -- -C opt-level=1 | sed -n 's/.*"executable":"\([^"]*\/bench-[^"]*\)".*/\1/p')
"$harness" --bench
