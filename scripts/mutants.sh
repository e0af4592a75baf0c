#!/usr/bin/env bash
# Mutation tests. Each patch breaks one rule, and a test must detect that.
#   tests/sim/mutants    The simulator must, with the seed given by SEED= in the patch or within the first SEEDS histories.
#   tests/it/mutants     The server test named by TEST= in the patch must. It has to be one that runs for every commit.
#
#   scripts/mutants.sh [NAME...]      SEEDS=n limits the histories per mutant
#   scripts/mutants.sh --check        only checks that the patches apply, and name such tests
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

export RUST_BACKTRACE=0
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
folder=$(realpath -m "${MUTANTS_TARGET:-$target/mutants}")
copy=$folder/source
features=$(scripts/cargo-features.sh),real-servers
histories=${SEEDS:-10000}
survived=()

fail() { echo "mutant $(basename "$patch" .patch): $*" >&2; exit 1; }
setting() { sed -n "s/^$1=//p" "$patch"; }

check() {
    git apply --check "$patch" || fail "the patch no longer applies"
    if [[ $patch == tests/sim/* ]]; then return; fi
    local test attributes
    test=$(setting TEST)
    attributes=$(grep -rhzoP --include='*.rs' "#\[apply\(test\)\]\n((#\[|///).*\n)*fn \Q$test\E\(" tests/it | tr -d '\0') ||
        fail "there is no server test named '$test'"
    if [[ $attributes == *'#[before_release]'* ]]; then fail "$test does not run for every commit"; fi
}

# Compiling takes most of the time. All mutants use one copy of the sources, so only what a patch changes is recompiled.
copy_sources() {
    rm -rf "$copy"
    mkdir -p "$copy"
    cp -r Cargo.toml Cargo.lock src migrations tests benches examples "$copy"
    cat >"$copy/examples/mutant.rs" <<'END'
#[path = "../tests/it/prune/rule/as_worker.rs"]
mod as_worker;

fn main() -> std::process::ExitCode {
    match &Vec::from_iter(std::env::args())[1..] {
        [command, file, hours] if command == "prune-as-worker" => as_worker::prune(file, hours.parse().unwrap()),
        _ => return outbox_tailer::internal::main(),
    }
    std::process::ExitCode::SUCCESS
}
END
    git init --quiet "$copy" # inside another work tree, `git apply` would silently skip every file
}

cargo_in_copy() { (cd "$copy" && CARGO_INCREMENTAL=1 cargo "$@"); }

simulator() {
    CARGO_PROFILE_DEV_DEBUG=0 cargo_in_copy test --quiet --target-dir "$folder" --no-default-features --test sim "$@"
}

# Sets `finding` if the simulator fails.
# It starts with few histories, because the variants that a mutant does not affect run all of theirs.
run_simulator() {
    local seed seeds output rounds=($((histories / 100 + 1)) $((histories / 10 + 1)) "$histories")
    simulator --no-run || fail "does not build"
    seed=$(setting SEED)
    if [ -n "$seed" ]; then rounds=(1); fi
    for seeds in "${rounds[@]}"; do
        if ! output=$(VIOLATIONS=1 SEED=${seed:-1} SEEDS=$seeds simulator -- --nocapture every_history 2>&1); then
            finding=$(grep -m1 -o 'seed [0-9]*: .*' <<<"$output") || finding="the simulator fails"
            return
        fi
    done
}

# Shares the target directory of `make test`, and overwrites nothing in it. As an example, the program has its own
# name, and its dependencies have the same features as for the tests. Another profile gives the library its own files.
build_program() {
    local output profile=profile.test.package.outbox-tailer
    output=$(cargo_in_copy build --quiet --target-dir "$target" --features "$features" --example mutant \
        --profile test --config "$profile.codegen-units=255" --config "$profile.debug=false" 2>&1) ||
        fail "does not build: $output"
    mv "$target/debug/examples/mutant" "$copy/outbox-tailer"
}

# Sets `finding` if the patch's test fails. A timeout or a server that does not start shows nothing.
run_server_test() {
    local test output program=$copy/outbox-tailer
    test=$(setting TEST)
    build_program
    if output=$(OUTBOX_TAILER_PROGRAM=$program OUTBOX_MUTANT=$program cargo test --test it --features "$features" -- "::$test" 2>&1); then
        return
    fi
    finding=$(sed -n '/^panic messages of the failed tests/,$s/^- //p' <<<"$output" | tail -n 1)
    if ! grep -q "::$test\$" <<<"$output" || [[ $finding =~ ^$|^tests/it/support/servers|'timed out after' ]]; then
        fail "no assertion of $test has failed: $output"
    fi
}

patches=(tests/{sim,it}/mutants/*.patch)
if [ $# -gt 0 ] && [ "$1" != --check ]; then
    patches=()
    for patch in "$@"; do
        found=$(compgen -G "tests/*/mutants/$patch.patch") || fail "there is no such patch"
        patches+=("$found")
    done
fi
for patch in "${patches[@]}"; do check; done
if [ "${1:-}" = --check ]; then exit; fi

trap 'rm -rf "$copy"' EXIT
copy_sources
for patch in "${patches[@]}"; do
    name=$(basename "$patch" .patch) finding=
    git -C "$copy" apply "$patch"
    if [[ $patch == tests/sim/* ]]; then run_simulator; else run_server_test; fi
    printf 'mutant %s: %.160s\n' "$name" "${finding:-SURVIVED}"
    if [ -z "$finding" ]; then survived+=("$name"); fi
    git -C "$copy" apply --reverse "$patch"
done
if [ ${#survived[@]} -gt 0 ]; then echo "survived: ${survived[*]}"; exit 1; fi
echo "mutants: ${#patches[@]} caught"
