#!/usr/bin/env bash
# The OpenTelemetry Collector, built from its Go modules and kept below .dev/ (OUTBOX_DEV_DIR overrides):
#
#   otelcol.sh fetch              build it, with Go from conda-forge unless 1.27 or later is installed
#   otelcol.sh run [arguments]    become the collector
set -euo pipefail

root=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd)
dir=$(realpath -m -- "${OUTBOX_DEV_DIR:-$root/.dev}")/otelcol
sources=$root/scripts/install/otelcol
program=$dir/otelcol-$(cat "$sources/go.mod" "$sources/main.go" | sha256sum | cut -c 1-12)

usage() { sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "${BASH_SOURCE[0]}" >&2; exit 2; }

has_go() { [[ $(go version 2>/dev/null) =~ go1\.([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge 27 ]; }

fetch() {
    mkdir -p "$dir"
    exec 9>"$dir.lock"
    flock 9
    [ ! -x "$program" ] || return 0
    if ! has_go; then
        "$root/scripts/install/conda-forge.sh" "$dir/go" go-nocgo # an earlier Go fetches the one that go.mod asks for
        PATH=$dir/go/bin:$PATH
    fi
    GOTOOLCHAIN=auto CGO_ENABLED=0 go build -C "$sources" -buildvcs=false -o "$program.new" .
    mv "$program.new" "$program"
}

case ${1:-} in
    fetch) fetch ;;
    run) shift; exec "$program" "$@" ;;
    *) usage ;;
esac
