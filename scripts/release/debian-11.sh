#!/usr/bin/env bash
# Creates a Debian 11 root file system. Its glibc, 2.31, is the oldest on Debian's servers. Needs Debian and root.
#
#   debian-11.sh INTO [PACKAGE,...]     copies a tree that is cached under .dev/ (or $OUTBOX_DEV_DIR)
set -euo pipefail
[ $# -ge 1 ] || { sed -n '4s/^# *//p' "$0" >&2; exit 2; }
here=$(dirname "${BASH_SOURCE[0]}")
packages=${2:-}
tree=$(realpath -m "${OUTBOX_DEV_DIR:-$here/../../.dev}")/trees/bullseye${packages:+-${packages//,/-}}

if [ ! -d "$tree" ]; then
    "$here/../install/debian.sh" mmdebstrap
    rm -rf "$tree.new"
    mkdir -p "$(dirname "$tree")"
    mmdebstrap --quiet --variant=minbase ${packages:+"--include=$packages"} bullseye "$tree.new"
    mv "$tree.new" "$tree"
fi
cp -a --reflink=auto "$tree" "$1"
