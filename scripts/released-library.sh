#!/usr/bin/env bash
# Builds the last release's code from git against the current library. The release's tests/core and benches must
# pass, and its tests/sim must compile.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

release=f51eefd
# Tests of the release that assert on wording or on a result that was wrong. Give the reason next to each.
exceptions=(
)

if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
    echo "the released library: this checkout lacks commit $release (git fetch --unshallow)" >>"${OUTBOX_SKIPPED:-/dev/stderr}"
    [ "${CI:-}" != true ]
    exit
fi

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
package=$target/released-library
rm -rf "$package"
mkdir -p "$package"
git archive "$release" benches tests/core tests/golden tests/sim | tar x -C "$package"
cp Cargo.lock "$package"
# Use the same profile as Cargo.toml, so that the dependencies are not rebuilt.
cat >"$package/Cargo.toml" <<TOML
[workspace]

[package]
name = "released-library"
edition = "2024"

[dependencies]
outbox-tailer = { path = "$PWD", default-features = false }
divan = { version = "0.1", default-features = false }
fastrand = "2"
postgres-types = "0.2"
proptest = "1"
regex = "1"

[[bench]]
name = "core"
harness = false

[[bench]]
name = "instructions"
harness = false

[lints.rust]
deprecated = "allow"

[profile.dev]
debug = "line-tables-only"
package."*".debug = false
TOML

cd "$package"
export CARGO_TARGET_DIR=$target
# Instruction counts are valid only for a release build. The other benchmark runs the same stages.
cargo check --quiet --test sim --bench instructions
cargo test --quiet --test core -- --exact "${exceptions[@]/#/--skip=}"
cargo test --quiet --bench core
