#!/usr/bin/env bash
# Creates a Debian 11 root file system. Its glibc, 2.31, is the oldest on Debian's servers. Needs Debian and root.
#
#   debian-11.sh INTO [PACKAGE,...]     copies a tree that is cached under .dev/ (or $OUTBOX_DEV_DIR)
#
# It tries DEBIAN_MIRROR or Debian's mirror, and then Debian's archive, to which old releases move.
set -euo pipefail
[ $# -ge 1 ] || { sed -n '4s/^# *//p' "$0" >&2; exit 2; }
here=$(dirname "${BASH_SOURCE[0]}")
packages=${2:-}
tree=$(realpath -m "${OUTBOX_DEV_DIR:-$here/../../.dev}")/trees/bullseye${packages:+-${packages//,/-}}

# Unless it is given a mirror, mmdebstrap also uses the security mirror, which drops old releases first.
bootstrap() { # mirror
    rm -rf "$tree.new"
    mmdebstrap --quiet --variant=minbase ${packages:+"--include=$packages"} bullseye "$tree.new" "$1"
}

if [ ! -d "$tree" ]; then
    "$here/../install/debian.sh" mmdebstrap
    mkdir -p "$(dirname "$tree")"
    bootstrap "${DEBIAN_MIRROR:-http://deb.debian.org/debian}" || bootstrap http://archive.debian.org/debian
    mv "$tree.new" "$tree"
fi
cp -a --reflink=auto "$tree" "$1"
