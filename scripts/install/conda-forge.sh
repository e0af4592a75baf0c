#!/usr/bin/env bash
#   conda-forge.sh DIR PACKAGE[=VERSION]..   install packages and their dependencies in DIR, unless they are already there
#   conda-forge.sh available                 succeed if micromamba, mamba or conda is installed
#
# Exit codes: 1 failed, 3 unavailable on this machine (none of the three is installed).
set -euo pipefail

die() { local code=$1; shift; echo "conda-forge.sh: $*" >&2; exit "$code"; }

# Their installers define a shell function and these variables, and might leave PATH alone.
find_conda() {
    local name
    for name in micromamba "${MAMBA_EXE:-}" mamba conda "${CONDA_EXE:-}"; do
        if type -P "$name"; then return; fi
    done
    return 3
}
if [ "$1" = available ]; then
    find_conda >/dev/null
    exit
fi

dir=$1 packages=("${@:2}")

# Installed programs embed their directory's path, so reinstall if the directory was moved.
made() { [ "$(cat "$dir/made-here" 2>/dev/null)" = "${packages[*]} $dir" ]; }
if made; then exit; fi

conda=$(find_conda) || die 3 "${packages[*]} is fetched from conda-forge: install micromamba, mamba or conda"
mkdir -p "$(dirname "$dir")"
exec 9>"$dir.lock"
flock 9 # another process might be installing it
if made; then exit; fi
rm -rf "$dir"
umask 022 # the servers run as a different user
log=$("$conda" create --yes --prefix "$dir" --override-channels --channel conda-forge "${packages[@]}" </dev/null 2>&1) ||
    die 1 "$conda cannot install ${packages[*]}: $(tail -n 5 <<<"$log")"
echo "${packages[*]} $dir" >"$dir/made-here"
