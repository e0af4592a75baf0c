#!/usr/bin/env bash
# make check: runs formatting, Clippy and the tests that need no server. It downloads nothing but crates.
# make test: also checks dependencies and docs, and tests the program against real servers.
#   Without conda, the run is partial: see CONTRIBUTING.md.
# make test ALL=1: also runs everything that is long: pre-release tests, mutants, more histories and more tortures.
# make test ALL=1 SHARD=k/n: runs only the k-th of n shares of what is long.
# Each suite has a time budget in minutes. Exceeding it only prints a warning, because the machine might be busy.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

shard=${SHARD:-1/1}
if ! [[ $shard =~ ^([1-9][0-9]*)/([1-9][0-9]*)$ ]] || ((BASH_REMATCH[1] > BASH_REMATCH[2])) || [[ -n ${SHARD:-} && -z ${ALL:-} ]]; then
    echo "usage: make test [ALL=1 [SHARD=k/n]], where k is from 1 to n" >&2
    exit 2
fi
k=${shard%/*} n=${shard#*/}

source scripts/needs.sh

# Estimates the default tests in some files from their source, because nothing is built yet.
count_tests() { # pattern for the line after #[apply(test)], files...
    grep --recursive --no-filename --after-context=1 '^#\[apply(test)' "${@:2}" | grep --count "$1" || true
}
all_in() { count_tests '^fn \|^#\[unless' "$@"; }
conditional_in() { count_tests '^#\[unless' "$@"; }

expected_skips=0 remedies=
expect_skips() { # number of tests, how to get them
    if (($1 == 0)); then return; fi
    expected_skips=$((expected_skips + $1))
    remedies+="${remedies:+, and }$2"
}

announce_partial_run() {
    if ! $has_conda; then
        local runnable=0
        if $has_kafka; then runnable=$(all_in tests/it/delivery); fi
        expect_skips $(($(all_in tests/it) - runnable)) "$get_conda"
    else
        if [ "$(id -u)" != 0 ]; then expect_skips "$(conditional_in tests/it/faults/disks.rs)" "run as root"; fi
        if ! has "${OUTBOX_CHROMIUM:-chromium}" && ! { has apt-get && [ "$(id -u)" = 0 ]; }; then
            expect_skips "$(conditional_in tests/it/monitoring/page.rs)" "install chromium"
        fi
        if ! has apt-get; then
            expect_skips "$(conditional_in tests/it/monitoring/alerts.rs tests/it/faults/clock.rs)" "use Debian 12"
        fi
    fi
    if ((expected_skips == 0)); then return; fi
    echo "== PARTIAL RUN: it skips about $expected_skips server tests. To get them, $remedies."
    if [ "${CI:-}" = true ]; then missing_others+=("every test to run, as CI=true asks: $remedies"); fi
}

need_servers() {
    if [ -n "${ALL:-}" ]; then
        need_program git git
        $has_conda || missing_others+=("conda, for ALL=1: $get_conda")
    fi
    if $has_kafka; then need_program pgrep procps; fi
    if $has_conda; then
        need_program openssl openssl
        need_program xz xz-utils
    fi
    need_postgres
    local output
    if $has_kafka && ! output=$(scripts/kafka.sh fetch 2>&1); then missing_others+=("Kafka: $output"); fi
}

has_conda=false has_kafka=false
if scripts/install/conda-forge.sh available; then has_conda=true; fi
if $has_conda || scripts/install/java.sh installed; then has_kafka=true; fi
need_build
need_linters
if [ "${1:-}" != check ]; then
    announce_partial_run
    echo "== looking for the servers (downloaded on first use)"
    need_servers
fi
report_needs "make ${1:-test}"

# Tests append "NAME: REASON" to this file if they cannot run on this machine. With CI=true, they also fail.
OUTBOX_SKIPPED=$(mktemp)
export OUTBOX_SKIPPED
failed=$(mktemp) # the names of the suites that failed
folder=
skip() { echo "$1: $2" >>"$OUTBOX_SKIPPED"; }

# Prints each reason once, with the names of the first few tests.
list_skipped() {
    sort "$OUTBOX_SKIPPED" | awk -F ': ' '
        { reason = substr($0, length($1) + 3) }
        ++count[reason] <= 10 { names[reason] = names[reason] "\n    " $1 }
        END {
            for (reason in count) {
                print "  " reason ":" names[reason]
                if (count[reason] > 10) print "    and " count[reason] - 10 " more"
            }
        }'
}

finish() {
    local status=$? server_tests
    if [ -s "$OUTBOX_SKIPPED" ]; then
        echo "== skipped:"
        list_skipped
        if [ "${CI:-}" = true ]; then status=1; fi
    fi
    if [ -s "$failed" ]; then
        sed 's/^/== failed: /' "$failed"
        status=1
    fi
    echo "== $SECONDS s in all, $(wc -l <"$OUTBOX_SKIPPED") skipped"
    if server_tests=$(grep --count '^[a-z_]*::' "$OUTBOX_SKIPPED"); then
        echo "== PARTIAL RUN: it skipped $server_tests server tests. To get them, ${remedies:-provide what the list above names}."
    fi
    rm -rf "$OUTBOX_SKIPPED" "$failed" "$folder"
    exit "$status"
}
trap finish EXIT

# A suite that fails does not keep the others from running.
suite() { # name, budget in minutes, command...
    local name=$1 budget=$2 began=$SECONDS
    shift 2
    echo "== $name"
    "$@" || echo "$name" >>"$failed"
    local took=$((SECONDS - began))
    echo "== $name: $took s"
    if [ "$took" -gt $((budget * 60)) ]; then echo "== $name is over its budget of $budget min"; fi
}

fetch() {
    for version in 14 15 16 17 18 18.4; do scripts/postgres.sh fetch "$version" >/dev/null || return; done
}

# Downloads what only some tests need. Those tests repeat a download that has failed, and report it.
prefetch() {
    fetch
    scripts/postgres.sh fetch 19
    KAFKA_OLD_VERSION=2.4.0 scripts/kafka.sh fetch
    for script in connect apicurio avro-readers; do "scripts/install/$script.sh" fetch; done
}

# If there is enough memory, put the servers' data in /dev/shm, because a slow disk would stall all of them at once.
write_in_memory() {
    local shm_free available
    shm_free=$(df --output=avail -m /dev/shm 2>/dev/null | tail -n 1 || true)
    available=$(awk '/^MemAvailable/ { print int($2 / 1024) }' /proc/meminfo)
    if [ "${shm_free:-0}" -lt 12000 ] || [ "$available" -lt 18000 ]; then return; fi
    folder=$(mktemp -d /dev/shm/outbox-tailer.XXXXXX)
    export OUTBOX_TESTS_FOLDER=$folder
    chmod 755 "$folder"
}

core_stands_alone() {
    local heavy
    heavy=$(cargo tree --no-default-features --edges normal,dev,build --prefix none | grep -E '^(tokio|rdkafka)' || true)
    if [ -n "$heavy" ]; then echo "the core depends on: $heavy"; return 1; fi
    cargo test --quiet --no-default-features
}

# Checks compatibility with the last release. Its `histories` tests run with the core.
release_compatibility() {
    (cd tests/compat && sha256sum --check --quiet released.sha256) &&
        cargo test --quiet --test compat --features "$features" -- --skip histories::
}

lints() { cargo clippy --quiet --all-targets --features "$features" -- -D warnings; }

worker_without_servers() {
    suite "unit tests" 1 cargo test --quiet --lib --bins --features "$features" -- --skip core:: # those run with the core
    suite "fuzz corpus" 1 cargo test --quiet --test fuzz --features "$features"
    suite "release compatibility" 1 release_compatibility
    suite "deployment files and manual" 1 cargo test --quiet --test manual --features "$features"
}

check() {
    suite "format" 1 cargo fmt --check
    suite "lints" 6 lints
    suite "build" 6 cargo test --quiet --no-run --features "$features" --lib --bins --test={fuzz,compat,manual}
    if [ -s "$failed" ]; then exit; fi
    worker_without_servers
    suite "core alone" 3 core_stands_alone
}

torture() { env "$@" cargo test --quiet --test torture --features "$features"; }

demo() {
    DATABASE_URL='' KAFKA_BROKERS='' EVENTS=200 DEMO_PROGRAM=${CARGO_TARGET_DIR:-target}/debug/outbox-tailer scripts/demo.sh
}

# The checks that need no server and no clock, so they can use whatever processor time the other suites leave.
in_spare_time() {
    renice -n 19 "$BASHPID" >/dev/null || true
    sleep 2 # lets the torture take Cargo's lock first
    suite "lints" 20 lints
    suite "docs" 20 env RUSTDOCFLAGS="-D warnings" cargo doc --quiet --no-deps --features "$features"
    suite "core alone" 20 core_stands_alone
    suite "the released library" 20 scripts/released-library.sh
}

every_commit() {
    { $has_conda && prefetch || true; } >/dev/null 2>&1 & # runs during the build
    local fetching=$!
    suite "format" 1 cargo fmt --check
    if $has_conda || has cargo-deny; then
        suite "dependencies" 1 scripts/dependencies.sh
    else
        skip "dependencies" "neither cargo-deny nor conda is installed"
    fi
    if has git; then
        suite "mutation patches apply" 1 git apply --check tests/sim/mutants/*.patch
    else
        skip "mutation patches apply" "git is not installed"
    fi
    # One build keeps all processors busy.
    suite "build" 6 cargo test --quiet --no-run --features "$features" --lib --bins --test={fuzz,compat,manual,torture,it}
    wait "$fetching" || true
    if $has_conda; then suite "fetch servers" 3 fetch; fi
    if [ -s "$failed" ]; then exit; fi
    worker_without_servers
    # The torture mostly waits. The output of the other checks is printed in one piece.
    { output=$(in_spare_time 2>&1) && echo "$output"; } &
    local checking=$!
    if $has_conda; then
        suite "torture" 4 torture KILLS=18 PG=4 BROKER=4 REQUESTS=1 PROMOTIONS=1 REGISTRY=1 COPIED_SLOTS=1
        suite "real servers" 30 cargo test --test it --features "$features"
    else
        skip "torture" "conda is not installed"
        suite "real servers" 15 cargo test --quiet --test it --features "$features"
        suite "demo" 2 demo
    fi
    wait "$checking" || echo "lints and the core" >>"$failed"
}

# Succeeds if this shard has item number $1, counted from 0.
is_mine() { (($1 % n + 1 == k)); }

long_share() {
    local patch name mutants=() histories=$((10000 / n))
    for patch in tests/sim/mutants/*.patch; do
        name=$(basename "$patch" .patch)
        if is_mine "$(cksum <<<"$name" | cut -d ' ' -f 1)"; then mutants+=("$name"); fi
    done
    suite "fetch servers" 3 fetch
    suite "simulated histories" 5 env SEED=$((10001 + (k - 1) * histories)) SEEDS=$histories \
        cargo test --quiet --no-default-features --test sim
    if [ ${#mutants[@]} -gt 0 ]; then suite "mutation tests" $((20 / n + 1)) scripts/mutants.sh "${mutants[@]}"; fi
    suite "real servers, shard $shard" $((40 / n + 10)) env OUTBOX_SHARD="$shard" cargo test --test it --features "$features"
    if is_mine 0; then
        suite "torture with streamed transactions" 3 torture STREAMING=1 EXACTLY_ONCE=1 KILLS=20 PG=4 PROMOTIONS=1
    fi
    if is_mine 1; then
        suite "torture with logical messages and Avro" 4 \
            torture MESSAGES=1 AVRO=1 STREAMING=1 EXACTLY_ONCE=1 KILLS=20 PG=4 PROMOTIONS=2 REGISTRY=4 COPIED_SLOTS=2
    fi
    if is_mine 2; then suite "the benchmark still works" 2 cargo test --quiet --bench bench --features "$features"; fi
    if is_mine 3; then
        suite "the fuzz targets of the core still compile" 2 \
            cargo check --quiet --locked --manifest-path fuzz/.package/Cargo.toml --target-dir target/fuzz
    fi
}

features=$(scripts/cargo-features.sh),real-servers
if [ "${1:-}" = check ]; then check; exit; fi
write_in_memory
if [ -z "${SHARD:-}" ]; then every_commit; fi
if [ -n "${ALL:-}" ]; then long_share; fi
