#!/usr/bin/env bash
# make dist: what a release page offers, in target/dist/: a tarball and a Debian package with a program that runs on any
# Linux with glibc 2.28 or later, a list of what is inside (CycloneDX), and checksums. scripts/check-dist.sh tries them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

glibc=2.28
machine=$(uname -m)
target=$machine-unknown-linux-gnu
features=vendored-tls,oidc
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
name=outbox-tailer-$version-linux-$machine
out=$PWD/target/dist
# The same commit makes the same packages.
dated=$(git log -1 --format=%ct)

# Zig brings the symbols of every glibc, and links against the one that is asked for.
build() {
    local tools
    tools=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/zig
    if ! command -v cargo-zigbuild >/dev/null; then
        [ -d "$tools" ] || python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
            --only-binary :all: --target "$tools" ziglang==0.17.1 cargo-zigbuild==0.24.1
        export PATH=$PATH:$tools/bin PYTHONPATH=$tools
    fi
    LIBZ_SYS_STATIC=1 cargo zigbuild --release --locked --target "$target.$glibc" --features "$features" --bin outbox-tailer
    program=${CARGO_TARGET_DIR:-target}/$target/release/outbox-tailer
}

# The pages, and what they link to, beside each other as in the repository.
pages() { # into
    local page target
    for page in README.md CHANGELOG.md docs/*.md; do
        install -D -m 644 "$page" "$1/$page"
        { grep -o '](\([^)#: ]*\)' "$page" || true; } | cut -c 3- | sort -u | while read -r target; do
            target=$(realpath --relative-to=. "$(dirname "$page")/$target")
            if [ -f "$target" ]; then install -D -m 644 "$target" "$1/$target"; fi
        done
    done
}

# bin, lib, share and etc, as below /usr/local.
collect() { # into
    local doc=$1/share/doc/outbox-tailer
    install -D "$program" "$1/bin/outbox-tailer"
    strip --strip-debug "$1/bin/outbox-tailer"
    install -D -m 644 packaging/outbox-tailer.service -t "$1/lib/systemd/system"
    install -D -m 644 packaging/outbox-tailer.toml -t "$1/etc/outbox-tailer"
    "$1/bin/outbox-tailer" manual "$1/share" >/dev/null
    install -D -m 644 LICENSE-* -t "$doc"
    pages "$doc"
    install -D -m 644 migrations/worker/*.sql -t "$doc/migrations"
    python3 scripts/contents.py "$out/$name.cdx.json" "$doc/THIRD-PARTY-LICENSES" "$target" "$features"
}

tarball() {
    tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$dated" \
        --directory "$out/parts" "$name" | gzip -9 --no-name >"$out/$name.tar.gz"
}

# The same files where Debian has them.
debian() {
    local from=$out/parts/$name root=$out/parts/debian architecture doc
    architecture=$(dpkg --print-architecture)
    mkdir -p "$root/usr" "$root/DEBIAN"
    cp -r "$from/etc" "$root"
    cp -r "$from/bin" "$from/lib" "$from/share" "$root/usr"
    sed -i 's#/usr/local/bin/#/usr/bin/#' "$root/usr/lib/systemd/system/outbox-tailer.service"
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    gzip -9 --no-name "$root"/usr/share/man/man1/*
    doc=$root/usr/share/doc/outbox-tailer
    cat "$doc"/LICENSE-MIT "$doc"/LICENSE-APACHE "$doc"/THIRD-PARTY-LICENSES >"$doc/copyright"
    rm "$doc"/LICENSE*
    sed -e "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@GLIBC@/$glibc/" \
        -e "s/@KIBIBYTES@/$(du -s --apparent-size "$root/usr" | cut -f 1)/" packaging/debian/control >"$root/DEBIAN/control"
    install packaging/debian/{postinst,prerm,postrm} "$root/DEBIAN"
    echo /etc/outbox-tailer/outbox-tailer.toml >"$root/DEBIAN/conffiles"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
    SOURCE_DATE_EPOCH=$dated dpkg-deb --root-owner-group -Zxz --build "$root" "$out/outbox-tailer_${version}_$architecture.deb" >/dev/null
}

scripts/dependencies.sh release
build
rm -rf "$out"
umask 022
mkdir -p "$out/parts"
collect "$out/parts/$name"
tarball
debian
rm -r "$out/parts"
(cd "$out" && sha256sum -- * >SHA256SUMS && ls -sh)
scripts/check-dist.sh "$out"
scripts/check-service.sh "$out"
