#!/usr/bin/env bash
# make test: format, lints, docs, the pure core by itself, and each promise on real servers.
# make test ALL=1: also their other forms, the mutants of the core, and the benchmark; before a release.
# Each suite has a budget in minutes; being over it is said, not failed (a busy machine is no bug).
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

suite() { # name, budget in minutes, command...
    local name=$1 budget=$2 began=$SECONDS
    shift 2
    echo "== $name"
    "$@"
    local took=$((SECONDS - began))
    echo "== $name: $took s"
    if [ "$took" -gt $((budget * 60)) ]; then echo "== $name is over its budget of $budget min"; fi
}

fetch() {
    for version in 14 15 16 17 18 18.4; do scripts/postgres.sh fetch "$version" >/dev/null; done
    local status=0
    scripts/kafka.sh fetch >/dev/null || status=$?
    case $status in
        0) export OUTBOX_TESTS_MUST_RUN=1 ;; # nothing may be skipped where Kafka is to be had
        3) echo "no Kafka here: the tests that need it will be listed as ignored" ;;
        *) exit "$status" ;;
    esac
}

# Where there is plenty of memory, the servers write there: a slow disk would hold up all of them at once.
write_in_memory() {
    local room available
    room=$(df --output=avail -m /dev/shm 2>/dev/null | tail -n 1 || true)
    available=$(awk '/^MemAvailable/ { print int($2 / 1024) }' /proc/meminfo)
    if [ "${room:-0}" -lt 12000 ] || [ "$available" -lt 18000 ]; then return; fi
    OUTBOX_TESTS_FOLDER=$(mktemp -d /dev/shm/outbox-tailer.XXXXXX)
    export OUTBOX_TESTS_FOLDER
    chmod 755 "$OUTBOX_TESTS_FOLDER"
    trap 'rm -rf "$OUTBOX_TESTS_FOLDER"' EXIT
}

core_stands_alone() {
    local heavy
    heavy=$(cargo tree --no-default-features --edges normal,dev,build --prefix none | grep -E '^(tokio|rdkafka)' || true)
    if [ -n "$heavy" ]; then echo "the core depends on: $heavy"; exit 1; fi
    SEEDS=${ALL:+10000} cargo test --quiet --no-default-features
}

# Programs written against it are built without the worker, too: with the core alone.
what_was_released() {
    (cd tests/compat && sha256sum --check --quiet released.sha256)
    cargo test --quiet --test compat --features "$features" -- --skip histories::
}

features=$(scripts/cargo-features.sh),real-servers
fetch >/dev/null 2>&1 & # beside the builds; what fails does so again below, and is told there
fetching=$!
suite "format" 1 cargo fmt --check
suite "dependencies" 1 scripts/dependencies.sh
suite "lints" 5 cargo clippy --quiet --all-targets --features "$features" -- -D warnings
suite "docs" 2 env RUSTDOCFLAGS="-D warnings" cargo doc --quiet --no-deps --features "$features"
wait "$fetching" || true
suite "fetch servers" 3 fetch
suite "core alone" 3 core_stands_alone
if [ -n "${ALL:-}" ]; then
    export OUTBOX_TESTS=all
    suite "mutants of the core" 4 scripts/mutants.sh
else
    suite "mutants of the core apply" 1 git apply --check tests/sim/mutants/*.patch
fi
suite "unit tests" 3 cargo test --quiet --lib --bins --features "$features" -- --skip core:: # those ran above
suite "what the fuzzer found" 1 cargo test --quiet --test fuzz --features "$features"
suite "what was released" 1 what_was_released
suite "the released library" 1 scripts/released-library.sh
suite "containers" 1 cargo test --quiet --test docker --features "$features"
if [ -n "${ALL:-}" ]; then
    suite "the released program" 10 scripts/released.sh
    OUTBOX_RELEASED=$(scripts/released.sh) # it takes over what today's has stored
    export OUTBOX_RELEASED
fi
write_in_memory
suite "real servers" 12 cargo test --test it --features "$features"
suite "torture" 4 env KILLS=20 PG=4 BROKER=4 REQUESTS=1 PROMOTIONS=1 COPIED_SLOTS=1 cargo test --quiet --test torture --features "$features"
if [ -n "${ALL:-}" ]; then
    suite "the benchmark still works" 2 cargo test --quiet --bench bench --features "$features"
fi
