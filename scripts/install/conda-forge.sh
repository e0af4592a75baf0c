#!/usr/bin/env bash
# conda-forge.sh DIR PACKAGE[=VERSION]: installs a conda-forge package and its dependencies in DIR, unless it is already there.
set -euo pipefail

dir=$1 package=$2
die() { printf 'conda-forge.sh: %s\n' "$*" >&2; exit 1; }

# Installed programs embed their directory's path, so reinstall if the directory was moved.
made() { [ "$(cat "$dir/made-here" 2>/dev/null)" = "$package $dir" ]; }
if made; then exit; fi

mkdir -p "$(dirname "$dir")"
exec 9>"$dir.lock"
flock 9 # another process might be installing it
if made; then exit; fi
for conda in micromamba mamba conda; do
    command -v "$conda" >/dev/null || continue
    rm -rf "$dir"
    umask 022 # the servers run as a different user
    log=$("$conda" create --yes --prefix "$dir" --override-channels --channel conda-forge "$package" </dev/null 2>&1) ||
        die "$conda cannot install $package: $(tail -n 5 <<<"$log")"
    echo "$package $dir" >"$dir/made-here"
    exit
done
die "$package is fetched from conda-forge: install micromamba, mamba or conda"
