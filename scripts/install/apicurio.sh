#!/usr/bin/env bash
# Apicurio Registry from Maven, kept below .dev/ (OUTBOX_DEV_DIR overrides):
#
#   apicurio.sh fetch
#   apicurio.sh run PORT     become a registry on 127.0.0.1 that keeps its schemas in memory
set -euo pipefail

here=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd)
dir=$(realpath -m -- "${OUTBOX_DEV_DIR:-$here/../../.dev}")/apicurio

# Version 3.3 now and then logs a response that it never sends.
fetch() { "$here/maven.sh" unpack "$dir" io.apicurio:apicurio-registry-app:2.6.13.Final:tar.gz:all; }

case $#:${1:-} in
    1:fetch) fetch ;;
    2:run)
        fetch
        exec "$("$here/java.sh" home)/bin/java" -Xmx400m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 \
            -Dquarkus.http.host=127.0.0.1 "-Dquarkus.http.port=$2" -jar "$dir"/*-runner.jar
        ;;
    *) sed -n '4,5s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2 ;;
esac
