#!/usr/bin/env bash
# make torture: builds the worker in release mode, then kills it and its servers under load.
#   KILLS=n PG=n BROKER=n PROMOTIONS=n   number of faults of each kind; with several kinds, a quarter are mixed
#   REQUESTS=n                           inject each Kafka request fault n times, with short producer expiry
#   REGISTRY=n                           number of outages of the schema registry
#   COPIED_SLOTS=n                       number of failovers with a slot copied as Patroni does
#   POISON=n                             one in n events is initially unpublishable, and its key is parked
#   STREAMING=1                          PostgreSQL streams some transactions (logical_decoding_work_mem = 64kB)
#   MESSAGES=1 AVRO=1                    logical messages, or Avro, in every round; 0 for none; by default in mixed rounds
#   SENDER=builtin                       use the built-in sender, also with SOAK, ROWS or BACKLOG
#   SEED=n                               repeat the random choices of an earlier run
#   SOAK=n                               instead, check for n minutes of faults that one worker does not grow
#   ROWS=n                               instead, measure memory for one transaction of n rows
#   BACKLOG=n                            instead, measure memory for n rows committed while Kafka is down
#   AS_MB=n                              limit the worker's address space
# Exits with 1 if an event was lost, reordered or spurious, or if a position advanced too early.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

features=$(scripts/cargo-features.sh)
work=${CARGO_TARGET_DIR:-$PWD/target}/torture
mkdir -p "$work"
if [ -z "${OUTBOX_TAILER_PROGRAM:-}" ]; then
    cargo build --quiet --release --features "$features"
    # Copy the binary, so that building the tests cannot overwrite it.
    cp "$(dirname "$work")/release/outbox-tailer" "$work/outbox-tailer"
    OUTBOX_TAILER_PROGRAM=$work/outbox-tailer
fi
if [ -n "${AS_MB:-}" ]; then
    printf '#!/bin/sh\nulimit -v %d\nexec %q "$@"\n' "$((AS_MB * 1024))" "$OUTBOX_TAILER_PROGRAM" >"$work/limited"
    chmod +x "$work/limited"
    OUTBOX_TAILER_PROGRAM=$work/limited
fi
export OUTBOX_TAILER_PROGRAM
cargo test --quiet --test torture --features "$features,real-servers"
