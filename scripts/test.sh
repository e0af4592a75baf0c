#!/usr/bin/env bash
# make test: checks formatting, lints and docs, then tests the core alone and the program against real servers.
# make test ALL=1: also runs the pre-release tests, the mutation tests and the benchmark.
# Each suite has a time budget in minutes. Exceeding it only prints a warning, because the machine might be busy.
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
        0) export OUTBOX_TESTS_MUST_RUN=1 ;; # Kafka is available, so no test may be skipped
        3) echo "Kafka is not available: the tests that need it will be listed as ignored" ;;
        *) exit "$status" ;;
    esac
}

# If there is enough memory, put the servers' data in /dev/shm, because a slow disk would stall all of them at once.
write_in_memory() {
    local shm_free available
    shm_free=$(df --output=avail -m /dev/shm 2>/dev/null | tail -n 1 || true)
    available=$(awk '/^MemAvailable/ { print int($2 / 1024) }' /proc/meminfo)
    if [ "${shm_free:-0}" -lt 12000 ] || [ "$available" -lt 18000 ]; then return; fi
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

# Checks compatibility with the last release. Its `histories` tests already ran with the core.
release_compatibility() {
    (cd tests/compat && sha256sum --check --quiet released.sha256)
    cargo test --quiet --test compat --features "$features" -- --skip histories::
}

features=$(scripts/cargo-features.sh),real-servers
fetch >/dev/null 2>&1 & # runs during the builds; a failure is repeated and reported below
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
    suite "mutation tests" 4 scripts/mutants.sh
else
    suite "mutation patches apply" 1 git apply --check tests/sim/mutants/*.patch
fi
suite "unit tests" 3 cargo test --quiet --lib --bins --features "$features" -- --skip core:: # the core's tests ran above
suite "fuzz corpus" 1 cargo test --quiet --test fuzz --features "$features"
suite "release compatibility" 1 release_compatibility
suite "the released library" 1 scripts/released-library.sh
suite "deployment files and manual" 1 cargo test --quiet --test docker --features "$features"
if [ -n "${ALL:-}" ]; then
    suite "the released program" 10 scripts/released.sh
    OUTBOX_RELEASED=$(scripts/released.sh) # for the downgrade tests
    suite "the release that loses events" 10 scripts/released.sh f51eefd
    OUTBOX_F51EEFD=$(scripts/released.sh f51eefd) # plants the losses that `verify` must find
    export OUTBOX_RELEASED OUTBOX_F51EEFD
fi
write_in_memory
suite "real servers" 12 cargo test --test it --features "$features"
suite "torture" 4 env KILLS=18 PG=4 BROKER=4 REQUESTS=1 PROMOTIONS=1 REGISTRY=1 COPIED_SLOTS=1 cargo test --quiet --test torture --features "$features"
if [ -n "${ALL:-}" ]; then
    suite "torture with streamed transactions" 3 env STREAMING=1 EXACTLY_ONCE=1 KILLS=20 PG=4 PROMOTIONS=1 cargo test --quiet --test torture --features "$features"
    suite "torture with logical messages and Avro" 4 env MESSAGES=1 AVRO=1 STREAMING=1 EXACTLY_ONCE=1 KILLS=20 PG=4 PROMOTIONS=2 REGISTRY=4 COPIED_SLOTS=2 cargo test --quiet --test torture --features "$features"
    suite "the benchmark still works" 2 cargo test --quiet --bench bench --features "$features"
fi
