#!/usr/bin/env bash
# make check-install: packages the last commit as crates.io would get it, runs `cargo install --locked` on that crate,
# and checks that the installed program names that commit and publishes to a real Kafka.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git clone --quiet . "$work/clone"
(cd "$work/clone" && cargo package --locked --no-verify --target-dir "$work")
tar -xzf "$work"/package/*.crate -C "$work"
cargo install --locked --path "$work"/outbox-tailer-* --root "$work/installed"
commit=$(git -C "$work/clone" rev-parse HEAD)
"$work/installed/bin/outbox-tailer" --version | grep -F "(commit ${commit:0:12})" ||
    { echo "check-install.sh: the program does not name commit $commit" >&2; exit 1; }
DEMO_PROGRAM=$work/installed/bin/outbox-tailer EVENTS=2000 scripts/demo.sh
