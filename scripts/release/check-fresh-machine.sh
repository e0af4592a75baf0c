#!/usr/bin/env bash
# Runs the README's two commands on the last commit, as an ordinary user, in a minimal Debian 12 that has only this
# machine's Rust and the README's packages. Needs Debian and root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

tree=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/trees/fresh-machine
scripts/install/debian.sh mmdebstrap
rm -rf --one-file-system "$tree"
mkdir -p "$tree"
# The tree reaches the registries in the same way as this machine. Without the hook, it would get a complete Perl.
mmdebstrap --quiet --variant=minbase --include=g++,make,pkg-config,libssl-dev --aptopt="$(apt-config dump Acquire)" \
    --hook-dir=/usr/share/mmdebstrap/hooks/merged-usr bookworm "$tree" "${DEBIAN_MIRROR:-http://deb.debian.org/debian}"
cp --parents --dereference --remove-destination /etc/{hosts,resolv.conf,ssl/certs/ca-certificates.crt} "$tree"

chroot "$tree" useradd --create-home user
mkdir "$tree/opt/rust"
git archive --prefix=outbox-tailer/ HEAD | tar x -C "$tree/home/user"
chroot "$tree" chown -R user: /home/user

# shellcheck disable=SC2016 # the inner shell expands it
unshare --mount -- sh -e -c '
    mount --bind -o ro "$2" "$1/opt/rust"
    for shared in /proc /dev; do mount --rbind "$shared" "$1$shared"; done
    exec chroot --userspec=user:user "$1" env --ignore-environment --chdir=/home/user/outbox-tailer \
        HOME=/home/user PATH=/opt/rust/bin:/usr/bin:/bin sh -c "make demo EVENTS=200 && make test"
' sh "$tree" "$(rustc --print sysroot)"
