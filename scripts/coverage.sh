#!/usr/bin/env bash
# make coverage [ALL=1]: runs the tests, including those on real servers, and prints the line coverage of src/.
# target/coverage/lcov.info has the result for each line.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

out=$(realpath -m "${CARGO_TARGET_DIR:-target}")/coverage
# The format of the profiles changes with LLVM's major version.
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
tools=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/llvm-$llvm
scripts/install/conda-forge.sh "$tools" "llvm-tools=$llvm"
rm -rf "$out/profiles"
mkdir -p "$out/profiles"

# With %c, the counters are mapped to the file, so that a killed worker counts too. All processes of one program
# share them (%m), so the updates must be atomic.
export LLVM_PROFILE_FILE=$out/profiles/%c%m.profraw RUSTC_WORKSPACE_WRAPPER=$out/rustc OUTBOX_TAILER_PROGRAM=$out/outbox-tailer
cat >"$RUSTC_WORKSPACE_WRAPPER" <<'END'
#!/usr/bin/env bash
# sh would drop the variable CARGO_BIN_EXE_outbox-tailer because of its hyphen.
[ "$CARGO_CRATE_NAME" = outbox_tailer ] || exec "$@"
exec "$@" -C instrument-coverage -C llvm-args=-runtime-counter-relocation -C llvm-args=-instrprof-atomic-counter-update-all
END
# The tests clear the program's environment.
printf '#!/bin/sh\nLLVM_PROFILE_FILE=%q exec %q "$@"\n' "$LLVM_PROFILE_FILE" "$out/program" >"$OUTBOX_TAILER_PROGRAM"
chmod +x "$RUSTC_WORKSPACE_WRAPPER" "$OUTBOX_TAILER_PROGRAM"

test=(cargo test --quiet --no-fail-fast --features "$(scripts/cargo-features.sh),real-servers")
targets=(--lib --test core --test sim --test fuzz --test it)
mapfile -t objects < <("${test[@]}" "${targets[@]}" --no-run --message-format json | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
cp "$out/../debug/outbox-tailer" "$out/program"
status=0
export SEEDS=${SEEDS:-200} # instrumented histories are slow
"${test[@]}" "${targets[@]}" || status=$?
if [ -n "${ALL:-}" ]; then OUTBOX_SHARD=1/1 "${test[@]}" --test it || status=$?; fi
rm -f default_*.profraw # from the few tests that start the program without the script above

"$tools/bin/llvm-profdata" merge --sparse --output "$out/merged.profdata" "$out"/profiles/*.profraw
"$tools/bin/llvm-cov" export --format lcov --skip-functions --instr-profile "$out/merged.profdata" \
    "$out/program" "${objects[@]/#/--object=}" --sources src >"$out/lcov.info"
python3 scripts/coverage.py "$out/lcov.info"
exit "$status"
