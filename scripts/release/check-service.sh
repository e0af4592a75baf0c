#!/usr/bin/env bash
# Boots Debian 11 with systemd and runs the `sudo` commands from docs/setup.md, once with the package and once as after
# `cargo install`. The service must publish to a real Kafka under the unit's restrictions, and restart after a kill.
# Then it follows docs/tutorial.md and docs/production.md from a new service's table to production.
# Uses the output of scripts/release/dist.sh. Needs Debian and root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
out=$(realpath "${1:-target/dist}")
dev=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")

die() { echo "check-service.sh: $*" >&2; exit 1; }
free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
sql() { scripts/postgres.sh psql "$postgres" --quiet --set ON_ERROR_STOP=1 "$@"; }
kafka() { scripts/kafka.sh tool "$1" --bootstrap-server "127.0.0.1:$plain" "${@:2}"; }
inside() { nsenter --all --target "$init" env -i --chdir /root HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/root/.cargo/bin "$@"; }
unit_has() { [ "$(inside systemctl show outbox-tailer --property "${1%%=*}")" = "$1" ]; }

eventually() { # description, command...
    local end=$((SECONDS + 120))
    until "${@:2}" >"$work/said" 2>&1; do
        ((SECONDS < end)) || die "timed out after two minutes: $1: $(cat "$work/said" "$work/console")"
        sleep 0.5
    done
}

block() { # prints the fenced block that contains $1, of docs/setup.md or the page $2
    local page=${2:-docs/setup.md}
    awk -v text="$1" '/^```/ { if (open && index(held, text)) { printf "%s", held; found = 1; exit } open = !open; held = ""; next }
        { held = held $0 "\n" } END { exit !found }' "$page" || die "$page has no block with: $1"
}

types() { block "$1" | inside SUDO_EDITOR=/root/editor bash -e; }

start_servers() {
    postgres=$(free_port) plain=$(free_port) sasl=$(free_port)
    scripts/postgres.sh start 18 "$work/postgres" "$postgres" >/dev/null
    scripts/kafka.sh start "$work/kafka" "$plain" sasl.enabled.mechanisms=PLAIN \
        "listeners=PLAINTEXT://127.0.0.1:$plain,SASL_PLAINTEXT://127.0.0.1:$sasl" \
        'listener.name.sasl_plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required user_tailer="secret";' >/dev/null
    kafka topics --create --topic orders --partitions 6
    sql --command "CREATE ROLE shop_owner LOGIN" --command "CREATE DATABASE shop"
}

stop_servers() {
    if [ -d "$work/kafka" ]; then scripts/kafka.sh stop "$work/kafka" KILL; fi
    scripts/postgres.sh stop "$work/postgres" immediate
    rm -rf "$work/kafka" "$work/postgres"
}

has_booted() {
    init=$(pgrep --parent "$machine" --exact systemd) && inside systemctl is-active multi-user.target
}

boot() {
    scripts/release/debian-11.sh "$tree" systemd,systemd-sysv,dbus,sudo
    echo localhost >"$tree/etc/hostname"
    echo "127.0.0.1 localhost" >"$tree/etc/hosts"
    # The container shares this machine's network, and must not run timers or time synchronization on it.
    rm -f "$tree"/etc/systemd/system/{timers.target.wants/*,sysinit.target.wants/systemd-timesyncd.service}
    # As on Red Hat's systems, sudo does not search /usr/local/bin.
    install -m 440 /dev/stdin "$tree/etc/sudoers.d/path" <<<'Defaults secure_path=/usr/sbin:/usr/bin:/sbin:/bin'
    # This script stands in for the user's edits in sudoedit.
    install /dev/stdin "$tree/root/editor" <<END
#!/bin/sh
for file; do
    case \$file in
        --) ;;
        *.toml) sed -i 's/localhost:5432/127.0.0.1:$postgres/; s/localhost:9093/127.0.0.1:$sasl/' "\$file"
            printf '[observe]\nlisten = "127.0.0.1:0"\n' >>"\$file" ;;
        *) echo secret >"\$file" ;;
    esac
done
END
    systemd-nspawn --quiet --register=no --keep-unit --console=read-only --boot --directory "$tree" >"$work/console" 2>&1 &
    machine=$!
    eventually "Debian boots" has_booted
}

shut_down() {
    if [ -n "${machine:-}" ] && kill "$machine" 2>/dev/null; then wait "$machine" || true; fi
    machine=
    rm -rf --one-file-system "$tree"
}

the_package() {
    cp "$out"/*.deb "$tree/root"
    grep -o 'sudo apt install [^`]*' docs/setup.md | inside bash -e
}

# Leaves the program where `cargo install` does, and the files that a checkout has for systemd.
as_after_cargo_install() {
    mkdir "$tree/root/.cargo"
    tar -xzf "$out"/*.tar.gz --strip-components=1 -C "$tree/root/.cargo" --wildcards '*/bin/outbox-tailer'
    cp -r packaging "$tree/root"
}

cargo_install() {
    as_after_cargo_install
    types "sudo useradd"
}

arrives() { # payload text
    sql --dbname shop --command "INSERT INTO $columns VALUES (42, $((++revision)), 'OrderPaid', '\"$1\"')"
    eventually "\"$1\" is in the topic" topic_has "$1"
}

topic_has() { grep -q "$1" <<<"$(kafka console-consumer --topic orders --from-beginning --timeout-ms 5000)"; }

streams() {
    local said
    said=$(types "systemctl enable") || true
    echo "$said"
    grep -q '^FINE: streaming' <<<"$said"
}

serves() { # installation method
    echo "== the service after ${1//_/ }"
    boot
    "$1"
    types sudoedit
    inside "OUTBOX_TAILER_DATABASE_URL=postgres://shop_owner:secret@127.0.0.1:$postgres/shop" outbox-tailer init
    block "GRANT USAGE ON SCHEMA" | sql --dbname shop --username shop_owner
    eventually "the service streams" streams
    arrives "$1, started"
    inside systemctl kill --signal KILL outbox-tailer
    arrives "$1, killed"
    unit_has NRestarts=1 || die "the service was not restarted once"
    inside systemctl stop outbox-tailer
    unit_has Result=success || die "the service did not stop cleanly"
    shut_down
}

follow_setup() {
    columns="outbox (order_id, id, type, payload)"
    sql --dbname shop --command "CREATE TABLE outbox (id bigint PRIMARY KEY, order_id bigint, type text, payload jsonb);
        ALTER TABLE outbox OWNER TO shop_owner"
    block "CREATE ROLE tailer" docs/tutorial.md | sql --dbname shop
    serves the_package
    serves cargo_install
}

tutorial() { # prints the block of the tutorial or its sequel that contains $1, with the addresses of this script's servers
    block "$1" <(cat docs/tutorial.md docs/production.md) | sed -E "s/localhost:5432|pg1:5432,pg2:5432/127.0.0.1:$postgres/
        s/localhost:9092|kafka1:[^\"]*/127.0.0.1:$plain/; s/0.0.0.0:9464/127.0.0.1:0/"
}

# Runs the commands of a console block of the tutorial. The topic exists, and the container lacks Kafka's tools.
console() { tutorial "$1" | sed -n '/kafka-topics/d; s/^\$ //p' | inside bash -e; }

# tests/it/manual/production.rs follows it with a poller, and with the chart.
follow_tutorial() {
    local code=0
    columns="outbox_event (order_id, revision, event_type, payload)"
    echo "== the service after the tutorial"
    boot
    as_after_cargo_install
    { tutorial "CREATE TABLE" && tutorial "CREATE ROLE"; } | sql --dbname shop
    tutorial "[[outbox]]" >"$tree/root/outbox-tailer.toml"
    console "granted the worker"

    { tutorial "[prune]" && tutorial "[[outbox]]" | sed -n '/^\[\[outbox/,$p'; } >"$tree/root/outbox-tailer.toml"
    tutorial "sudo useradd" | inside SUDO_EDITOR=/root/editor bash -e
    console "shop_owner:secret@pg1"
    tutorial "systemctl enable" | inside bash -e || code=$?
    [[ $code == [06] ]] || die "check has exited with $code"
    eventually "the service streams" streams
    arrives "in production"
    shut_down
}

leave() {
    shut_down
    stop_servers
    rm -rf "$work"
}

command -v systemd-nspawn >/dev/null || scripts/install/debian.sh systemd-container
work=$(mktemp -d "$dev/service.XXXXXX")
tree=$work/tree
trap leave EXIT
chmod 755 "$work"
revision=0
for page in setup tutorial; do
    start_servers
    "follow_$page"
    stop_servers
done
echo "== the service works"
