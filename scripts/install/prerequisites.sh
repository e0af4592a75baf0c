#!/usr/bin/env bash
# prerequisites.sh [release]: installs what the tests need on Debian 12, besides Rust and micromamba, and with
# `release` also what the release scripts need. Needs root.
set -euo pipefail

packages=(
    ca-certificates cmake g++ git libssl-dev make perl pkg-config            # the build
    openssl procps python3 xz-utils                                          # the servers
    chromium gdb                                                             # single tests
)
if [ "${1:-}" = release ]; then packages+=(buildah gh man-db mmdebstrap python3-pip systemd systemd-container); fi

export DEBIAN_FRONTEND=noninteractive
apt-get --quiet --quiet update
apt-get --quiet --quiet install --yes --no-install-recommends "${packages[@]}"
