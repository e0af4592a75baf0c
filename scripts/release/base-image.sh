#!/usr/bin/env bash
# Builds a substitute for a base image of docker/Dockerfile from Debian packages, for machines that cannot reach an
# image registry. It contains what the Dockerfile needs, and is not identical to the published image.
#
#   base-image.sh NAME DIRECTORY
set -euo pipefail
[ $# -eq 2 ] || { sed -n '5s/^# *//p' "$0" >&2; exit 2; }
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
name=$1 tree=$2
scripts/install/debian.sh mmdebstrap

# Use this machine's trusted CAs, which can include that of a corporate proxy.
authorities() {
    mkdir -p "$tree/etc/ssl/certs"
    cp -L /etc/ssl/certs/ca-certificates.crt "$tree/etc/ssl/certs/"
}

case $name in
    docker.io/library/rust:*-slim-trixie)
        mmdebstrap --quiet --variant=minbase --include=gcc,libc6-dev trixie "$tree"
        # Debian's Rust is too old, so copy this machine's toolchain.
        toolchain=$(rustc --print sysroot)
        cp -r "$toolchain/bin" "$toolchain/lib" "$tree/usr/local/"
        ;;
    gcr.io/distroless/cc-debian13:nonroot)
        # Libraries alone: no shell, no package manager.
        mmdebstrap --quiet --variant=extract --include=libc6,libgcc-s1,libstdc++6 trixie "$tree"
        for link in lib lib64; do [ -e "$tree/$link" ] || ln -s "usr/$link" "$tree/$link"; done
        mkdir -p "$tree/etc" "$tree/home/nonroot"
        install -d -m 1777 "$tree/tmp"
        echo 'nonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin' >"$tree/etc/passwd"
        echo 'nonroot:x:65532:' >"$tree/etc/group"
        ;;
    *) echo "base-image.sh: no recipe for image $name" >&2; exit 2 ;;
esac
authorities
