#!/usr/bin/env bash
# Regenerates released/ from the release's files in git, and from what its program stores and prints on real servers.
#   capture.sh [PROGRAM]    PROGRAM is the released binary; by default it is built, which takes minutes
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

release=74be0b0
program=${1:-$(scripts/released.sh)}

released=tests/compat/released
rm -rf "$released"
mkdir -p "$released/recorded"
git archive "$release" README.md docs/operations.md docs/migration.md docker/outbox-tailer.toml docker/kubernetes.yaml \
    benches tests/core tests/golden/pgoutput-{14,15,16,17,18}.txt | tar x -C "$released"
OUTBOX_COMPAT_RECORD=1 OUTBOX_TAILER_PROGRAM=$(realpath "$program") CI=true \
    cargo test --test it --features "$(scripts/cargo-features.sh),real-servers" -- compat:: --skip compat::baseline
cd tests/compat
find released -type f | LC_ALL=C sort | xargs sha256sum >released.sha256
