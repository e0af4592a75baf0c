#!/usr/bin/env bash
# released.sh COMMIT: prints the path of a released program, which is built from git the first time (minutes).
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."

release=${1:?usage: released.sh COMMIT}
dir=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/released
program=$dir/$release/outbox-tailer
if ! [ -x "$program" ]; then
    git cat-file -e "$release^{commit}" 2>/dev/null || { echo "this checkout lacks commit $release (git fetch --unshallow)" >&2; exit 1; }
    features=$(scripts/cargo-features.sh)
    rm -rf "$dir/source"
    mkdir -p "$dir/source" "$dir/$release"
    # Cargo rebuilds the program because its files are new.
    git archive "$release" | tar x --touch -C "$dir/source"
    # With one lock file, the releases share their dependencies' builds. With their own, each would compile librdkafka.
    cp Cargo.lock "$dir/source"
    # No test needs OIDC in a release, and its libcurl would double the time. Nor does any need optimized C.
    (cd "$dir/source" && CFLAGS=-O0 cargo build --quiet --bins --features "${features/,oidc/}" --target-dir "$dir/target") >&2
    mv "$dir/target/debug/outbox-tailer" "$program"
fi
echo "$program"
