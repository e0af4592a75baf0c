#!/usr/bin/env bash
# make bench: builds the worker in release mode and benchmarks it.
#   QUICK=1      200,000 events and one round
#   ONLY=paths   run only these parts, such as drain/tcp/single or drain/*/batched/outbox-tailer or latency
#   EVENTS=n     backlog size (2,000,000); ROUNDS=n (3)
# Writes target/bench/results.json, benchmarks.md and charts. Exits with 1 if any run lost an event.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

features=$(scripts/cargo-features.sh)
target=${CARGO_TARGET_DIR:-$PWD/target}
cargo build --quiet --release --features "$features"
# Copy the binary, because building the benchmark overwrites it with one that unwinds on panic.
mkdir -p "$target/bench"
cp "$target/release/outbox-tailer" "$target/bench/outbox-tailer"
export OUTBOX_TAILER_PROGRAM=$target/bench/outbox-tailer
# The benchmark harness does not need LTO, and builds in half the time without it.
CARGO_PROFILE_BENCH_LTO=off cargo bench --quiet --bench bench --features "$features,real-servers"
