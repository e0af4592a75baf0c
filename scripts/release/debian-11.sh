#!/usr/bin/env bash
# Creates a Debian 11 root file system. Its glibc, 2.31, is the oldest on Debian's servers. Needs Debian and root.
#
#   debian-11.sh INTO [PACKAGE,...]     copies a tree that is cached under .dev/ (or $OUTBOX_DEV_DIR)
#
# DEBIAN_MIRROR names another mirror, such as Debian's archive once the release has moved there.
set -euo pipefail
[ $# -ge 1 ] || { sed -n '4s/^# *//p' "$0" >&2; exit 2; }
here=$(dirname "${BASH_SOURCE[0]}")
packages=${2:-}
tree=$(realpath -m "${OUTBOX_DEV_DIR:-$here/../../.dev}")/trees/bullseye${packages:+-${packages//,/-}}

if [ ! -d "$tree" ]; then
    "$here/../install/debian.sh" mmdebstrap
    rm -rf "$tree.new"
    mkdir -p "$(dirname "$tree")"
    # Unless it is given a mirror, mmdebstrap also uses the security mirror, which drops old releases first.
    mmdebstrap --quiet --variant=minbase ${packages:+"--include=$packages"} bullseye "$tree.new" \
        "${DEBIAN_MIRROR:-http://deb.debian.org/debian}"
    mv "$tree.new" "$tree"
fi
cp -a --reflink=auto "$tree" "$1"
