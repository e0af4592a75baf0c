#!/usr/bin/env bash
# Patroni from PyPI, kept below .dev/ (OUTBOX_DEV_DIR overrides):
#
#   patroni.sh fetch
#   patroni.sh run DIR PROGRAM [arguments]    become one of its programs, as a user who may run PostgreSQL in DIR
set -euo pipefail

root=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd)
dir=$(realpath -m -- "${OUTBOX_DEV_DIR:-$root/.dev}")/patroni
version=4.1.6

usage() { sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "${BASH_SOURCE[0]}" >&2; exit 2; }

fetch() {
    # Patroni runs as the servers' user, who might not have access to the caller's Python.
    "$root/scripts/install/conda-forge.sh" "$dir" python=3.15
    exec 9>"$dir.lock"
    flock 9
    [ ! -d "$dir/lib/python3.15/site-packages/patroni-$version.dist-info" ] || return 0
    umask 022
    "$dir/bin/python" -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
        "patroni[raft]==$version" "psycopg[binary]"
}

# PostgreSQL refuses to run as root. Like postgres.sh, this uses `nobody`, or else a user namespace.
run() {
    local home=$1 program=$dir/bin/$2 as=()
    shift 2
    cd "$home"
    if [ "$(id -u)" = 0 ]; then
        as=(setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups --)
        if "${as[@]}" test -x "$program" -a -x "$home"; then chown nobody: "$home"; else as=(unshare --user --map-user=1000 --); fi
    fi
    HOME=$home exec "${as[@]}" "$program" "$@"
}

case ${1:-} in
    fetch) fetch ;;
    run) [ $# -ge 3 ] || usage; shift; run "$@" ;;
    *) usage ;;
esac
