#!/usr/bin/env bash
# Runs a program from a root file system (an installed Debian or an unpacked image) as a container would: it sees
# only that tree, read-only, and is not root. Needs root.
#
#   run-in-tree.sh TREE USER:GROUP PROGRAM [ARGUMENT...]     the environment is passed through
#
# The program shares this machine's network and host names. The tests' directory (.dev/test) has the same path inside.
set -euo pipefail
[ $# -ge 3 ] || { sed -n '5s/^# *//p' "$0" >&2; exit 2; }

tree=$(realpath "$1") user=$2
shift 2
tests=$(realpath --canonicalize-missing --no-symlinks "$(dirname "${BASH_SOURCE[0]}")/../../.dev/test")
mkdir -p "$tests" "$tree/proc" "$tree/dev" "$tree/etc" "$tree$tests"
touch "$tree/etc/hosts" "$tree/etc/resolv.conf"
# Each step execs the next, so that signals reach the program.
# shellcheck disable=SC2016 # the inner shell expands it
exec /usr/bin/unshare --mount -- /bin/sh -e -c '
    tree=$1 user=$2 tests=$3
    shift 3
    mount --bind "$tree" "$tree"
    mount -o remount,bind,ro "$tree"
    for shared in /proc /dev /etc/hosts /etc/resolv.conf "$tests"; do mount --rbind "$shared" "$tree$shared"; done
    exec /usr/sbin/chroot --userspec="$user" "$tree" "$@"
' sh "$tree" "$user" "$tests" "$@"
