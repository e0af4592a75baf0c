#!/usr/bin/env bash
# Runs tests from tests/it against an installed program instead of the one that cargo builds.
#
#   test-installed.sh TREE USER:GROUP PROGRAM TESTS...     TREE, USER:GROUP and PROGRAM are as for scripts/release/run-in-tree.sh;
#                                                 TESTS are test name filters, each with its options
set -euo pipefail
[ $# -ge 4 ] || { sed -n '4,5s/^# *//p' "$0" >&2; exit 2; }
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Some tests have the program write to their directories, and here it runs as a different user.
umask 000
program=$(mktemp)
trap 'rm -f "$program"' EXIT
chmod 755 "$program"
printf '#!/bin/sh\nexec %q %q %q %q "$@"\n' "$PWD/scripts/release/run-in-tree.sh" "$1" "$2" "$3" >"$program"
shift 3
for tests; do
    read -ra filter <<<"$tests"
    env OUTBOX_TAILER_PROGRAM="$program" CI=true \
        cargo test --quiet --test it --features "$(scripts/cargo-features.sh),real-servers" -- "${filter[@]}"
done
