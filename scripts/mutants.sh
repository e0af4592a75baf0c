#!/usr/bin/env bash
# Mutation tests for the simulator. Each patch in tests/sim/mutants breaks one rule behind the delivery guarantees.
# The simulator must detect it, with the seed given by SEED= in the patch or else within the first SEEDS histories.
# A patch that no longer applies also fails.
#   scripts/mutants.sh [NAME...]      SEEDS=n limits the histories per mutant
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
export CARGO_TARGET_DIR=${MUTANTS_TARGET:-$PWD/target/mutants} SEEDS=${SEEDS:-10000} VIOLATIONS=1 RUST_BACKTRACE=0
export CARGO_PROFILE_DEV_DEBUG=0 # compiling takes most of the time
build=(cargo test --quiet --no-default-features --test sim)
survived=()

patches=(tests/sim/mutants/*.patch)
if [ $# -gt 0 ]; then patches=("${@/#/tests/sim/mutants/}") && patches=("${patches[@]/%/.patch}"); fi
for patch in "${patches[@]}"; do
    name=$(basename "$patch" .patch)
    rm -rf "${copy:?}"/*
    cp -r Cargo.toml Cargo.lock src tests benches examples "$copy"
    if ! (cd "$copy" && git apply -) <"$patch"; then echo "mutant $name: the patch no longer applies"; exit 1; fi
    if ! (cd "$copy" && "${build[@]}" --no-run); then echo "mutant $name: does not build"; exit 1; fi
    seed=$(sed -n 's/^SEED=//p' "$patch")
    histories=(SEED=1)
    if [ -n "$seed" ]; then histories=("SEED=$seed" SEEDS=1); fi
    if output=$(cd "$copy" && env "${histories[@]}" "${build[@]}" -- --nocapture every_history 2>&1); then
        echo "mutant $name: SURVIVED"
        survived+=("$name")
    else
        echo "mutant $name: $(grep -m1 -o 'seed [0-9]*: .*' <<<"$output" | cut -c1-160)"
    fi
done
if [ ${#survived[@]} -gt 0 ]; then echo "survived: ${survived[*]}"; exit 1; fi
echo "mutants: ${#patches[@]} caught"
