#!/usr/bin/env bash
# make check: runs formatting, Clippy and the tests that need no server. It downloads nothing but crates.
# make test: runs the tests that need no server, the essential ones on real servers, and a short torture.
#   Without conda, the run is partial: see docs/testing.md.
# make test-rest: runs the other default tests on real servers, and checks formatting, Clippy, docs, dependencies and scripts.
# make test ALL=1: runs both, and everything that is long: pre-release tests, mutants, more histories and more tortures.
# make test ALL=1 SHARD=k/n: runs only the k-th of n shares of what is long. The last of several has one slow test.
# Each suite has a time budget in minutes. Exceeding it only prints a warning, because the machine might be busy.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

shard=${SHARD:-1/1}
if ! [[ $shard =~ ^([1-9][0-9]*)/([1-9][0-9]*)$ ]] || ((BASH_REMATCH[1] > BASH_REMATCH[2])) || [[ -n ${SHARD:-} && -z ${ALL:-} ]]; then
    echo "usage: make test [ALL=1 [SHARD=k/n]], where k is from 1 to n" >&2
    exit 2
fi
k=${shard%/*} n=${shard#*/}

target=${1:-test}
is_first_part() { [ "$target" = test ] && [ -z "${ALL:-}" ]; }

source scripts/needs.sh

remedies=
expect_skips() { remedies+="${remedies:+, and }$1"; } # how to get the tests

announce_partial_run() {
    if ! $has_conda; then
        expect_skips "$get_conda"
    elif ! is_first_part; then
        if [ "$(id -u)" != 0 ]; then expect_skips "run as root"; fi
        if ! has "${OUTBOX_CHROMIUM:-chromium}" && ! { has apt-get && [ "$(id -u)" = 0 ]; }; then expect_skips "install chromium"; fi
        if ! has apt-get; then expect_skips "use Debian 12"; fi
    fi
    if [ -z "$remedies" ]; then return; fi
    echo "== PARTIAL RUN: it skips server tests. To get them, $remedies."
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
is_first_part || need_linters
if [ "$target" != check ]; then
    announce_partial_run
    echo "== looking for the servers (downloaded on first use)"
    need_servers
fi
report_needs "make $target"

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
        ++count[reason] <= 3 { names[reason] = names[reason] "\n    " $1 }
        END {
            for (reason in count) {
                print "  " reason ":" names[reason]
                if (count[reason] > 3) print "    and " count[reason] - 3 " more"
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
    if is_first_part; then echo "== For the other server tests and the lints, run: make test-rest"; fi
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
    cargo check --quiet --no-default-features --tests
}

lints() { cargo clippy --quiet --all-targets --features "$features" -- -D warnings; }

# One build keeps all processors busy. Every suite has the features of the demo, so that nothing is built twice.
build() { suite "build" 10 cargo test --quiet --no-run --features "$features" "$@"; }
targets_without_servers=(--lib --bins --test={core,sim,fuzz,manual,structure})

without_servers() {
    suite "unit tests" 1 cargo test --quiet --lib --bins --features "$features"
    suite "core and simulator" 2 cargo test --quiet --test={core,sim} --features "$features"
    suite "examples in doc comments" 1 cargo test --quiet --doc --features "$features"
    suite "fuzz corpus" 1 cargo test --quiet --test fuzz --features "$features"
    suite "manual, deployment files and structure" 1 cargo test --quiet --test={manual,structure} --features "$features"
}

check() {
    suite "format" 1 cargo fmt --check
    suite "lints" 6 lints
    build "${targets_without_servers[@]}"
    if [ -s "$failed" ]; then exit; fi
    without_servers
}

torture() { env "$@" cargo test --quiet --test torture --features "$features"; }

demo() {
    DATABASE_URL='' KAFKA_BROKERS='' EVENTS=200 DEMO_PROGRAM=${CARGO_TARGET_DIR:-target}/debug/outbox-tailer scripts/demo.sh
}

# The checks that need no server and no clock, so they can use whatever processor time the other suites leave.
in_spare_time() {
    renice -n 19 "$BASHPID" >/dev/null || true
    sleep 2 # lets the server tests take Cargo's lock first
    suite "lints" 20 lints
    suite "docs" 20 env RUSTDOCFLAGS="-D warnings" cargo doc --quiet --no-deps --features "$features"
    suite "core alone" 20 core_stands_alone
}

# Builds these targets, and downloads the servers meanwhile. Exits if either fails.
prepare() {
    { $has_conda && prefetch || true; } >/dev/null 2>&1 &
    local fetching=$! failed_before
    failed_before=$(<"$failed")
    build "$@"
    wait "$fetching" || true
    if $has_conda; then suite "fetch servers" 3 fetch; fi
    if [ "$(<"$failed")" != "$failed_before" ]; then exit; fi
}

server_tests() { OUTBOX_PART=$1 cargo test --test it --features "$features"; }

essential() {
    prepare "${targets_without_servers[@]}" --test={torture,it}
    without_servers
    suite "promises and commands on real servers" 5 server_tests essential
    if $has_conda; then
        suite "torture with librdkafka" 3 torture KILLS=9 PG=2 BROKER=2 REQUESTS=1 PROMOTIONS=1 REGISTRY=1 COPIED_SLOTS=1
        suite "torture with the built-in sender" 2 torture SENDER=builtin EXACTLY_ONCE=1 KILLS=9 PG=2 BROKER=1
    else
        skip "torture" "conda is not installed"
        suite "demo" 2 demo
    fi
}

rest() {
    suite "format" 1 cargo fmt --check
    if $has_conda || has cargo-deny; then
        suite "dependencies" 1 scripts/dependencies.sh
    else
        skip "dependencies" "neither cargo-deny nor conda is installed"
    fi
    if $has_conda && git rev-parse --git-dir >/dev/null 2>&1; then
        suite "scripts" 2 scripts/lint-scripts.sh
    else
        skip "scripts" "their linters need conda and a git checkout"
    fi
    if has git; then
        suite "mutation patches apply" 1 scripts/mutants.sh --check
    else
        skip "mutation patches apply" "git is not installed"
    fi
    prepare --test it
    if has git; then
        suite "build script" 1 cargo test --quiet --test build_script --features "$features"
    else
        skip "build script" "git is not installed"
    fi
    # The output of the other checks is printed in one piece.
    { output=$(in_spare_time 2>&1) && echo "$output"; } &
    local checking=$!
    suite "the rest on real servers" 30 server_tests rest
    wait "$checking" || echo "lints and the core" >>"$failed"
}

# The number of shards that share the work. tests/it/shards.rs gives the last of several to one test.
sharing=$((n > 1 ? n - 1 : 1))

# Succeeds if this shard has item number $1, counted from 0.
is_mine() { (($1 % sharing + 1 == k)); }

long_server_tests() { suite "real servers, shard $shard" "$1" env OUTBOX_SHARD="$shard" cargo test --test it --features "$features"; }

long_share() {
    local patch number=0 mutants=() histories=$((10000 / sharing))
    suite "fetch servers" 3 fetch
    if ((k > sharing)); then long_server_tests 25; return; fi
    # Each mutant needs a build, so the shards take turns.
    for patch in tests/{it,sim}/mutants/*.patch; do
        if is_mine $((number++)); then mutants+=("$(basename "$patch" .patch)"); fi
    done
    suite "simulated histories" 5 env SEED=$((10001 + (k - 1) * histories)) SEEDS=$histories \
        cargo test --quiet --no-default-features --test sim
    if [ ${#mutants[@]} -gt 0 ]; then suite "mutation tests" $((60 / sharing + 3)) scripts/mutants.sh "${mutants[@]}"; fi
    long_server_tests $((120 / sharing + 10))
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
    local builtin=(SENDER=builtin KILLS=12 PG=2 BROKER=4 REQUESTS=2)
    if is_mine 4; then suite "longer torture with the built-in sender" 4 torture "${builtin[@]}"; fi
    if is_mine 5; then suite "longer torture with the built-in sender, exactly once" 4 torture "${builtin[@]}" EXACTLY_ONCE=1; fi
}

features=$(scripts/cargo-features.sh),real-servers
if [ "$target" = check ]; then check; exit; fi
write_in_memory
if [ -z "${SHARD:-}" ]; then
    if [ "$target" = test ]; then essential; fi
    if ! is_first_part; then rest; fi
fi
if [ -n "${ALL:-}" ]; then long_share; fi
