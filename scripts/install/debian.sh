#!/usr/bin/env bash
# Installs test tools that are only available as Debian packages.
#
#   debian.sh PROGRAM...        install the programs that are missing: chromium, ...
#   debian.sh unpack PACKAGE    only unpack it, below .dev/ (or $OUTBOX_DEV_DIR): starts no service and needs no
#                               root; the last line printed is its directory
#   debian.sh unpack-with-dependencies PACKAGE PATTERN
#                               also unpack its dependencies that are not installed, unless their names match PATTERN
#
# Exit codes: 1 failed, 2 usage error, 3 unavailable on this machine (not Debian, or not root).
set -euo pipefail

die() { local code=$1; shift; echo "debian.sh: $*" >&2; exit "$code"; }
[ $# -gt 0 ] || die 2 "no program was given"

# Downloads $package into the current directory, and its missing dependencies if $except is set.
download() { # options of apt-get
    local apt=(apt-get --quiet --option APT::Sandbox::User=root "$@") plan packages=("$package")
    if [ -n "$except" ]; then
        plan=$("${apt[@]}" install --simulate --no-install-recommends "$package") || return
        mapfile -t packages < <(awk -v except="$except" '$1 == "Inst" && $2 !~ except { print $2 }' <<<"$plan")
    fi
    "${apt[@]}" --quiet download "$package" "${packages[@]}"
}

unpack() {
    local package=$1 except=${2:-} dev out own archive
    dev=$(realpath -m "${OUTBOX_DEV_DIR:-$(dirname "${BASH_SOURCE[0]}")/../../.dev}")
    out=$dev/debian/$package
    if [ ! -d "$out" ]; then
        command -v apt-get >/dev/null || die 3 "$package: this system is not Debian"
        umask 022 # the servers run as a different user
        mkdir -p "$dev/debian"
        tmp=$(mktemp -d "$dev/debian/fetch.XXXXXX")
        trap 'rm -rf "$tmp"' EXIT
        cd "$tmp"
        # The system's package lists might be missing or stale, and only root can update them.
        if ! download >/dev/null 2>&1; then
            rm -f ./*.deb
            mkdir -p lists/partial archives/partial
            own=(--option "Dir::State::Lists=$tmp/lists" --option "Dir::Cache=$tmp")
            # This also fails if only an unrelated repository is unreachable.
            apt-get --quiet --quiet --option APT::Sandbox::User=root "${own[@]}" update >&2 || true
            download "${own[@]}" >&2 || die 3 "$package: apt-get cannot download it"
        fi
        for archive in ./*.deb; do dpkg-deb --extract "$archive" out; done
        # If a concurrent call finished first, keep its result.
        mv -T out "$out" 2>/dev/null || [ -d "$out" ] || die 1 "cannot write $out"
    fi
    echo "$out"
}
case $1:$# in
    unpack:2 | unpack-with-dependencies:3) unpack "${@:2}"; exit ;;
    unpack*) die 2 "$1 got the wrong number of arguments" ;;
esac

missing=()
for program in "$@"; do
    command -v "$program" >/dev/null || missing+=("$program") # the package has the same name
done
[ ${#missing[@]} -gt 0 ] || exit 0

command -v apt-get >/dev/null || die 3 "${missing[*]}: not installed, and this system is not Debian"
[ "$(id -u)" = 0 ] || die 3 "${missing[*]}: not installed; apt-get install ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
# Serialize concurrent calls.
apt=(apt-get --quiet --quiet --option DPkg::Lock::Timeout=600)
{ "${apt[@]}" update && "${apt[@]}" install --yes --no-install-recommends "${missing[@]}"; } >&2 ||
    die 1 "cannot install ${missing[*]}"
