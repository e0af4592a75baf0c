#!/usr/bin/env bash
# Fails unless every file that names the version agrees with a tag, and the changelog has released it.
#
#   check-tag.sh vX.Y.Z
set -euo pipefail
[ $# -eq 1 ] || { sed -n '4s/^# *//p' "$0" >&2; exit 2; }
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
version=${1#v}
status=0

expect() { # file, the versions that it names
    if [ "$(sort -u <<<"$2")" != "$version" ]; then
        echo "check-tag.sh: $1 does not have the version of tag v$version" >&2
        status=1
    fi
}

chart=packaging/helm/outbox-tailer/Chart.yaml
expect Cargo.toml "$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)"
expect Cargo.lock "$(sed -n '/^name = "outbox-tailer"/{n;s/^version = "\(.*\)"/\1/p}' Cargo.lock)"
expect $chart "$(sed -n 's/^\(version\|appVersion\): //p' $chart)"
for file in docker/kubernetes.yaml docs/setup.md; do
    expect $file "$(grep -o '/outbox-tailer:[0-9][^ ]*' $file | cut -d : -f 2)"
done
newest=$(grep -m 1 '^## [0-9]' CHANGELOG.md)
expect CHANGELOG.md "$(cut -d ' ' -f 2 <<<"$newest")"
if grep -qi unreleased <<<"$newest"; then
    echo "check-tag.sh: CHANGELOG.md still says that this version is unreleased" >&2
    status=1
fi
exit $status
