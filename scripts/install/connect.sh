#!/usr/bin/env bash
# Kafka Connect with Debezium's PostgreSQL connector, for the benchmark: fetched with Maven into .dev/ (or
# $OUTBOX_DEV_DIR). Connect's jars and the connector's stay apart, because their Jackson versions differ.
#
#   connect.sh fetch     the last line printed is a directory with libs/ (Connect) and plugins/ (Debezium)
#
# Exit codes: 1 failed, 2 usage error, 3 unavailable on this machine (no Java 25+, Maven or registry).
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
dev=$(realpath -m "${OUTBOX_DEV_DIR:-$here/../../.dev}")
debezium=3.8.0.Final
out=$dev/connect-$debezium

[ "${1:-}" = fetch ] || { sed -n '5s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

"$here/../kafka.sh" fetch >/dev/null # checks Java
"$here/maven.sh" jars "$out/libs" org.apache.kafka:connect-runtime:4.4.0 org.apache.logging.log4j:log4j-slf4j-impl:2.26.1
"$here/maven.sh" unpack "$out/plugins" "io.debezium:debezium-connector-postgres:$debezium:tar.gz:plugin"
echo "$out"
