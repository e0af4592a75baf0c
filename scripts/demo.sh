#!/usr/bin/env bash
# make demo: builds the program, starts the servers that are not provided, runs `outbox-tailer demo`, and stops them again.
#   EVENTS=n        stop after n events
#   RATE=n          events per second
#   DATABASE_URL    an existing PostgreSQL server (as a superuser; the demo creates and drops a database)
#   KAFKA_BROKERS   an existing Kafka cluster (the demo creates and deletes a topic)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD
dev=${OUTBOX_DEV_DIR:-$root/.dev}

step() { echo "==> $*" >&2; }

if [ -n "${DEMO_PROGRAM:-}" ]; then
    program=$DEMO_PROGRAM
else
    step "Building outbox-tailer (the first build takes several minutes, much of it in rdkafka-sys)"
    cargo build --features "$(scripts/cargo-features.sh)"
    program=${CARGO_TARGET_DIR:-target}/debug/outbox-tailer
fi

free_port() {
    python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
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
url=${DATABASE_URL:-}
if [ -z "$url" ]; then
    step "Starting PostgreSQL 18 (downloaded on first use)"
    port=$(free_port)
    scripts/postgres.sh start 18 "$work/postgres" "$port" >/dev/null
    url=postgres://postgres@127.0.0.1:$port/postgres
fi
brokers=${KAFKA_BROKERS:-}
if [ -z "$brokers" ]; then
    step "Starting Kafka (downloaded on first use)"
    if brokers=$(scripts/kafka.sh start "$work/kafka" "$(free_port)"); then
        :
    elif [ $? -eq 3 ]; then
        brokers= # Kafka is unavailable here, so the program starts a mock broker
    else
        exit 1
    fi
fi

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
