#!/usr/bin/env bash
# released.sh [COMMIT]: prints the path of a released program, which is built from git the first time (minutes).
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."

release=${1:-74be0b0}
source=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/released-$release
program=$source/target/debug/outbox-tailer
if ! [ -x "$program" ]; then
    rm -rf "$source"
    mkdir -p "$source"
    git archive "$release" | tar x -C "$source"
    (cd "$source" && cargo build --quiet --bins --features "$(scripts/cargo-features.sh)" --target-dir target) >&2
fi
echo "$program"
