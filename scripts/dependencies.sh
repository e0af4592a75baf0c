#!/usr/bin/env bash
# Checks dependencies for licences and sources (deny.toml), yanked releases and security advisories.
#
#   dependencies.sh           for every commit; yanks and advisories are only reported, as they can appear at any time
#   dependencies.sh release   every check must pass
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

dev=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")
export PATH=$PATH:$dev/cargo-deny/bin
if ! command -v cargo-deny >/dev/null; then
    scripts/install/conda-forge.sh "$dev/cargo-deny" cargo-deny
fi

holds=true
doubt() { echo "$*"; holds=false; }

cargo-deny --locked --log-level error check --hide-inclusion-graph licenses sources bans

# The fuzz targets have a lock file of their own. To update it, run this without --locked.
cargo update --quiet --locked --workspace --manifest-path fuzz/.package/Cargo.toml

# Cargo checks locked versions against the registry only when it packages a crate.
if packed=$(cargo package --locked --allow-dirty --no-verify 2>&1); then
    yanked=$(sed -n 's/^warning: \(package .* is yanked\) in registry.*/\1/p' <<<"$packed")
    if [ -n "$yanked" ]; then doubt "$yanked: cargo update"; fi
else
    doubt "could not check for yanked releases: $(grep -m 1 ^error <<<"$packed")"
fi

# The advisory database is not on the registry's host, so ordinary test runs do not contact it.
if [ "${1:-}" != release ]; then
    echo "advisories are checked only before a release"
elif [ "${ADVISORIES:-}" = unchecked ]; then
    echo "advisories were not checked, as ADVISORIES=unchecked asks: do not release this build"
elif ! cargo-deny --log-level off fetch db 2>/dev/null; then
    doubt "the advisory database is unreachable; for a build that is not released, set ADVISORIES=unchecked"
elif ! cargo-deny --locked --log-level error check --hide-inclusion-graph advisories; then
    doubt "advisories: see above"
fi

[ "${1:-}" != release ] || $holds
