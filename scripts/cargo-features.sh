#!/usr/bin/env bash
# Prints the cargo features to use on this machine: `vendored-tls` if the OpenSSL headers are missing,
# and `oidc` if cmake is installed.
set -euo pipefail
features=worker
if ! [ -e /usr/include/openssl/ssl.h ] && ! pkg-config --exists openssl 2>/dev/null; then features+=,vendored-tls; fi
if command -v cmake >/dev/null; then features+=,oidc; fi
echo "$features"
