#!/usr/bin/env bash
# Regenerates docs/status-page.png: the status page of a worker under a light load, on real servers. Needs Chromium.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
sql() { scripts/postgres.sh psql "$postgres" --quiet --set ON_ERROR_STOP=1 "$@"; }
leave() {
    kill "${started[@]}" 2>/dev/null || true
    wait
    scripts/kafka.sh stop "$work/kafka" KILL
    scripts/postgres.sh stop "$work/postgres" immediate
    rm -rf "$work"
}

program=${OUTBOX_TAILER_PROGRAM:-}
unset OUTBOX_TAILER_PROGRAM
if [ -z "$program" ]; then
    cargo build --quiet --features "$(scripts/cargo-features.sh)"
    program=${CARGO_TARGET_DIR:-target}/debug/outbox-tailer
fi
work=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/screenshot-$$ started=()
mkdir -p "$work"
trap leave EXIT
postgres=$(free_port) page=$(free_port)
scripts/postgres.sh start 18 "$work/postgres" "$postgres" >/dev/null
sql --command "CREATE DATABASE shop" --command "ALTER SYSTEM SET max_slot_wal_keep_size = '50GB'" --command "SELECT pg_reload_conf()" >/dev/null
OUTBOX_TAILER_BROKERS=$(scripts/kafka.sh start "$work/kafka" "$(free_port)")
export OUTBOX_TAILER_BROKERS OUTBOX_TAILER_DATABASE_URL=postgres://postgres@127.0.0.1:$postgres/shop \
    OUTBOX_TAILER_KAFKA_NEW_TOPICS='{ partitions = 6 }' OUTBOX_TAILER_OBSERVE_LISTEN=127.0.0.1:$page OUTBOX_TAILER_WORKER_INSTANCE=worker-1
"$program" init --sample >/dev/null
"$program" --log warn run &
started+=($!)
sql --dbname shop --command "DO \$\$ BEGIN FOR n IN 1..4000 LOOP
    INSERT INTO sales_order VALUES (n, 'paid', 1);
    INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (n, 1, 'OrderPaid', '{}');
    COMMIT; PERFORM pg_sleep(0.005); END LOOP; END \$\$" 2>/dev/null &
started+=($!)
sleep 15 # gives the page some history to show
chromium --headless --no-sandbox --disable-gpu --disable-background-networking --disable-component-update --hide-scrollbars \
    --user-data-dir="$work/browser" --virtual-time-budget=5000 --window-size=1100,580 \
    --screenshot="$PWD/docs/status-page.png" "http://127.0.0.1:$page/" 2>/dev/null
