#!/usr/bin/env bash
# Tests the output of scripts/release/dist.sh on the oldest available Debian: first the tarball in an empty directory, then
# the package. Both must publish from a real PostgreSQL to a real Kafka. Needs Debian and root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
out=$(realpath "${1:-target/dist}")
dev=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")

say() { echo "== $*"; }
die() { echo "check-dist.sh: $*" >&2; exit 1; }

# Checks that the program links only to glibc, and uses no symbol newer than 2.28.
links_with_old_systems() { # program
    local other newest
    other=$(objdump -p "$1" | sed -n 's/^ *NEEDED *//p' | grep -vE '^(lib(c|m|dl|rt|pthread)|ld-linux-.*)\.so\.' || true)
    [ -z "$other" ] || die "the program needs libraries other than glibc: $other"
    newest=$(objdump -T "$1" | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1)
    [ "$(printf 'GLIBC_2.28\n%s\n' "$newest" | sort -V | tail -n 1)" = GLIBC_2.28 ] || die "the program needs $newest"
    echo "the program needs only glibc: $newest"
}

(cd "$out" && sha256sum --check --quiet SHA256SUMS)
work=$(mktemp -d "$dev/dist.XXXXXX")
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
tree=$work/tree
scripts/release/debian-11.sh "$tree"

say "the tarball in an empty folder of Debian 11"
mkdir "$tree/srv/empty"
tar -xzf "$out"/*.tar.gz --strip-components=1 -C "$tree/srv/empty"
links_with_old_systems "$tree/srv/empty/bin/outbox-tailer"
scripts/release/test-installed.sh "$tree" nobody:nogroup /srv/empty/bin/outbox-tailer a_steady_stream_meets_the_delivery_guarantees
rm -r "$tree/srv/empty"

say "the package in Debian 11"
cp "$out"/*.deb "$tree/tmp/package.deb"
chroot "$tree" dpkg --install /tmp/package.deb
sed "s#=/usr/bin/#=$tree/usr/bin/#" "$tree/usr/lib/systemd/system/outbox-tailer.service" >"$work/outbox-tailer.service"
systemd-analyze verify "$work/outbox-tailer.service"
said=$(chroot "$tree" outbox-tailer check 2>&1 || true)
grep -q "using configuration file /etc/outbox-tailer/outbox-tailer.toml" <<<"$said" || die "the package's configuration is not found: $said"
# Create the password files as the manual does, and check that only the worker's group can read them.
sed -n 's#^sudo \(install .* /dev/null /etc/outbox-tailer/\)#\1#p' docs/setup.md | chroot "$tree" /bin/bash -e
for file in outbox-tailer.toml postgres kafka; do
    made=$(chroot "$tree" stat --format '%U:%G %a' "/etc/outbox-tailer/$file")
    [ "$made" = "root:outbox-tailer 640" ] || die "/etc/outbox-tailer/$file has owner and mode $made"
done
rm "$tree"/etc/outbox-tailer/{postgres,kafka}
bash -n "$tree/usr/share/bash-completion/completions/outbox-tailer.bash"
MANWIDTH=80 man --local-file --warnings "$tree"/usr/share/man/man1/outbox-tailer*.1.gz 2>&1 >/dev/null | (! grep .)
# TLS with a password, SCRAM, client certificates, OAUTHBEARER and OIDC to Kafka; TLS to PostgreSQL.
# The recipe for MSK needs Python, which this system lacks.
scripts/release/test-installed.sh "$tree" outbox-tailer:outbox-tailer /usr/bin/outbox-tailer \
    a_steady_stream_meets_the_delivery_guarantees kafka_is_reached_over_tls "logins:: --skip the_msk_recipe" a_rotated_certificate_and_password
chroot "$tree" dpkg --purge outbox-tailer
left=$(find "$tree"/{etc,usr,var/lib} -name '*outbox-tailer*')
[ -z "$left" ] || die "removing the package left files behind: $left"
say "the tarball and the package both work"
