#!/usr/bin/env bash
# make demo: builds the program, starts the servers that are not provided, runs `outbox-tailer demo`, and stops them again.
#   EVENTS=n        stop after n events
#   RATE=n          events per second
#   DATABASE_URL    an existing PostgreSQL server (as a superuser; the demo creates and drops a database)
#   KAFKA_BROKERS   an existing Kafka cluster (the demo creates and deletes a topic)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
dev=${OUTBOX_DEV_DIR:-$PWD/.dev}
source scripts/needs.sh

step() { echo "==> $*" >&2; }

if ! [[ ${EVENTS:-}${RATE:-} =~ ^[0-9]*$ ]]; then
    echo "usage: make demo [EVENTS=n] [RATE=n], where n is a whole number" >&2
    exit 2
fi

url=${DATABASE_URL:-}
brokers=${KAFKA_BROKERS:-}
if [ -z "${DEMO_PROGRAM:-}" ]; then need_build; fi
if [ -n "$url" ]; then
    step "Using the server of DATABASE_URL: the demo creates and drops the database outbox_tailer_demo there." \
        "For a temporary server instead, run: make demo DATABASE_URL="
else
    step "Looking for PostgreSQL (downloaded on first use)"
    need_postgres
fi
report_needs "make demo"

starts_kafka=false
if [ -n "$brokers" ]; then
    step "Using the cluster of KAFKA_BROKERS: the demo creates and deletes a topic there"
elif ! scripts/install/java.sh installed; then
    step "Using the built-in mock broker. For a real Kafka, install Java 25 or later and Maven"
else
    step "Looking for Kafka (downloaded on first use)"
    if scripts/kafka.sh fetch >/dev/null; then starts_kafka=true; else step "Using the built-in mock broker instead"; fi
fi

if [ -n "${DEMO_PROGRAM:-}" ]; then
    program=$DEMO_PROGRAM
else
    step "Building outbox-tailer (the first build takes several minutes, much of it in rdkafka-sys)"
    # With a test among the targets, Cargo builds the same crates as for `make test`, which then reuses them.
    cargo build --locked --bins --test structure --features "$(scripts/cargo-features.sh),real-servers"
    program=${CARGO_TARGET_DIR:-target}/debug/outbox-tailer
fi

# Prints a port below the ephemeral range on which nothing listens.
free_port() {
    local port
    while port=$((10000 + RANDOM % 1000)) && (: <>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do :; done
    echo "$port"
}

work=${DEMO_WORK:-$dev/demo-$$}
stop() {
    trap - EXIT
    if [ -z "${KAFKA_BROKERS:-}" ] && [ -d "$work/kafka" ]; then scripts/kafka.sh stop "$work/kafka" || true; fi
    if [ -z "${DATABASE_URL:-}" ] && [ -d "$work/postgres" ]; then scripts/postgres.sh stop "$work/postgres" || true; fi
    rm -rf "$work"
}
trap stop EXIT
# Ctrl-C also reaches the program. Wait for it to exit, then stop the servers.
trap : INT TERM

mkdir -p "$work"
if [ -z "$url" ]; then
    step "Starting PostgreSQL $postgres_version"
    port=$(free_port)
    scripts/postgres.sh start "$postgres_version" "$work/postgres" "$port" >/dev/null
    url=postgres://postgres@127.0.0.1:$port/postgres
fi
if $starts_kafka; then
    step "Starting Kafka"
    brokers=$(scripts/kafka.sh start "$work/kafka" "$(free_port)")
fi

# Otherwise the program would take its brokers from a file in this directory or in /etc.
export OUTBOX_TAILER_CONFIG=${OUTBOX_TAILER_CONFIG:-$work/empty.toml}
touch "$work/empty.toml"
arguments=(--database-url "$url")
if [ -n "$brokers" ]; then arguments+=(--brokers "$brokers"); fi
arguments+=(demo)
if [ -n "${EVENTS:-}" ]; then arguments+=(--events "$EVENTS"); fi
if [ -n "${RATE:-}" ]; then arguments+=(--rate "$RATE"); fi
step "Running the demo"
status=0
"$program" "${arguments[@]}" || status=$?
step "Cleaning up"
stop
exit "$status"
