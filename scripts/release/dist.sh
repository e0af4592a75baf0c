#!/usr/bin/env bash
# make dist: builds the release files in target/dist/: a tarball and a Debian package for any Linux with glibc 2.28
# or later, the kubectl plugin, a software bill of materials (CycloneDX), and checksums.
# scripts/release/check-dist.sh tests them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

glibc=2.28
machine=$(uname -m)
target=$machine-unknown-linux-gnu
features=vendored-tls,oidc
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
name=outbox-tailer-$version-linux-$machine
out=$PWD/target/dist
# Make the packages reproducible.
dated=$(git log -1 --format=%ct)

# Zig includes the symbols of every glibc version, and links against the requested one.
build() {
    local tools
    tools=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/zig
    if ! command -v cargo-zigbuild >/dev/null; then
        [ -d "$tools" ] || python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
            --only-binary :all: --target "$tools" ziglang==0.17.1 cargo-zigbuild==0.25.1
        export PATH=$PATH:$tools/bin PYTHONPATH=$tools
    fi
    LIBZ_SYS_STATIC=1 cargo zigbuild --release --locked --target "$target.$glibc" --features "$features" --bin outbox-tailer
    program=${CARGO_TARGET_DIR:-target}/$target/release/outbox-tailer
}

# Copies the manual and the files that it links to, preserving their relative paths.
pages() { # destination
    local page target
    for page in README.md CHANGELOG.md docs/*.md; do
        install -D -m 644 "$page" "$1/$page"
        { grep -o '](\([^)#: ]*\)' "$page" || true; } | cut -c 3- | sort -u | while read -r target; do
            target=$(realpath --relative-to=. "$(dirname "$page")/$target")
            if [ -f "$target" ]; then install -D -m 644 "$target" "$1/$target"; fi
        done
    done
}

# Installs bin, lib, share and etc in the layout of /usr/local.
collect() { # destination
    local doc=$1/share/doc/outbox-tailer
    install -D "$program" "$1/bin/outbox-tailer"
    strip --strip-debug "$1/bin/outbox-tailer"
    install -D -m 644 packaging/outbox-tailer.service -t "$1/lib/systemd/system"
    install -D -m 644 packaging/outbox-tailer.toml -t "$1/etc/outbox-tailer"
    "$1/bin/outbox-tailer" manual "$1/share" >/dev/null
    install -D -m 644 LICENSE-* -t "$doc"
    pages "$doc"
    install -D -m 644 migrations/worker/*.sql -t "$doc/migrations"
    python3 scripts/release/bill-of-materials.py "$out/$name.cdx.json" "$doc/THIRD-PARTY-LICENSES" "$target" "$features"
}

tarball() {
    tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$dated" \
        --directory "$out/parts" "$name" | gzip -9 --no-name >"$out/$name.tar.gz"
}

# The Debian package has the same files in Debian's layout.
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
"$program" --version
rm -rf "$out"
umask 022
mkdir -p "$out/parts"
collect "$out/parts/$name"
tarball
debian
rm -r "$out/parts"
install packaging/kubectl-outbox_tailer "$out"
(cd "$out" && sha256sum -- * >SHA256SUMS && ls -sh)
scripts/release/check-dist.sh "$out"
scripts/release/check-service.sh "$out"
