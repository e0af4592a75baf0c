#!/usr/bin/env bash
# make check-install: runs `cargo install --locked --git` on a local clone of the last commit,
# and checks that the installed program publishes to a real Kafka.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git clone --quiet --bare . "$work/outbox-tailer.git"
(cd "$work" && cargo install --locked --git "file://$work/outbox-tailer.git" --root "$work/installed")
DEMO_PROGRAM=$work/installed/bin/outbox-tailer EVENTS=2000 scripts/demo.sh
