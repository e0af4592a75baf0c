#!/usr/bin/env bash
# make fuzz: runs libFuzzer on the targets in tests/fuzz, starting from fuzz/corpus and captured PostgreSQL streams.
#   scripts/fuzz.sh run [TARGET [SECONDS]]   fuzz each target in turn, for a minute by default
#   scripts/fuzz.sh keep [TARGET]            store a minimal set of inputs with the same coverage in fuzz/corpus
# New inputs are kept in .dev/fuzz for the next run. Files named fuzz/corpus/TARGET/found-* are never removed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

command=${1:-run} target=${2:-} seconds=${3:-60}
core=(decode record relay streaming logical convert) worker=(members avro config documents stream answers)
targets=("${core[@]}" "${worker[@]}")
if [ -n "$target" ]; then
    if [[ " ${targets[*]} " != *" $target "* ]]; then echo "TARGET must be one of: ${targets[*]}"; exit 2; fi
    targets=("$target")
fi

if ! command -v c++ >/dev/null; then echo "building libFuzzer requires a C++ compiler; install g++"; exit 2; fi
export PATH=$PWD/.dev/cargo-fuzz/bin:$PATH
if ! command -v cargo-fuzz >/dev/null; then
    CARGO_TARGET_DIR=target/cargo-fuzz cargo install --quiet --locked --root .dev/cargo-fuzz cargo-fuzz
fi
# The instrumentation flags are unstable. This enables them on the project's stable compiler.
export RUSTC_BOOTSTRAP=1

fuzz() { # target, directories and flags of libFuzzer...
    local name=$1 features=()
    shift
    # No target logs in to Kafka, so none needs OIDC.
    if [[ " ${worker[*]} " == *" $name "* ]]; then features=(--features "$(scripts/cargo-features.sh | sed 's/,oidc//')"); fi
    # The fuzzed code has no `unsafe`, and runs faster without a sanitizer.
    cargo fuzz run --fuzz-dir fuzz/.package --sanitizer none --target-dir target/fuzz "${features[@]}" "$name" "$@"
}

seeds() {
    local features=()
    for name in "${targets[@]}"; do
        if [[ " ${worker[*]} " == *" $name "* ]]; then features=(--features "$(scripts/cargo-features.sh)"); fi
    done
    FUZZ_SEEDS=$PWD/.dev/fuzz/seeds cargo test --quiet --no-default-features "${features[@]}" --test fuzz \
        -- --ignored write_seeds >/dev/null
}

seeds
for name in "${targets[@]}"; do
    found=.dev/fuzz/$name corpus=fuzz/corpus/$name
    mkdir -p "$found" "$corpus"
    case $command in
        run)
            echo "== $name: $seconds s"
            fuzz "$name" "$found" "$corpus" ".dev/fuzz/seeds/$name" -- \
                -max_total_time="$seconds" -timeout=10 -rss_limit_mb=1024 -print_final_stats=1
            ;;
        keep)
            minimal=$(mktemp -d)
            fuzz "$name" "$minimal" "$corpus" "$found" ".dev/fuzz/seeds/$name" -- -set_cover_merge=1 -use_counters=0
            find "$corpus" -type f ! -name 'found-*' -delete
            cp "$minimal"/* "$corpus"
            rm -r "$minimal"
            ;;
        *) echo "the command must be run or keep"; exit 2 ;;
    esac
done
du -sh --apparent-size fuzz/corpus
