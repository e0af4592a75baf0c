# shellcheck shell=bash
# Sourced by demo.sh and test.sh, to check what they need before they build. Each `need_` function notes what is
# missing, and `report_needs` names all of it in one message.

missing_packages=()
missing_others=()
get_conda='install micromamba, mamba or conda (https://conda-forge.org/download)'

has() { type -P "$1" >/dev/null; }

need_program() { # program, its Debian package
    has "$1" || missing_packages+=("$2")
}

need_build() {
    local oldest found
    oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    found=$(cargo --version 2>/dev/null | cut -d ' ' -f 2) || true
    if ! printf '%s\n' "$oldest" "$found" | sort --check=quiet --version-sort; then
        local install='rustup update stable && rustup override set stable'
        has rustup || install='install rustup (https://rustup.rs), then run: rustup default stable'
        missing_others+=("Rust $oldest or later${found:+ (found $found)}: $install")
    fi
    need_program c++ g++
    need_program make make
    need_program pkg-config pkg-config
    # Without its headers, OpenSSL is built from source, which takes minutes and needs a complete Perl.
    if [[ $(scripts/cargo-features.sh) == *vendored-tls* ]]; then
        if ((${#missing_packages[@]} > 0)) || ! perl -MFindBin -MIPC::Cmd -e 1 2>/dev/null; then missing_packages+=(libssl-dev); fi
    fi
}

need_linters() {
    if has cargo && ! { cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1; then
        missing_others+=("rustfmt and Clippy: rustup component add rustfmt clippy")
    fi
}

# Downloads PostgreSQL if necessary, and sets `postgres_version`.
need_postgres() {
    local output
    if output=$(scripts/postgres.sh default 2>&1); then
        postgres_version=$(tail -n 1 <<<"$output")
    elif scripts/install/conda-forge.sh available; then
        missing_others+=("PostgreSQL: $output")
    else
        missing_others+=("PostgreSQL 14 or later ($(tail -n 1 <<<"$output")): apt-get install postgresql, or $get_conda")
    fi
}

report_needs() { # the command that the user ran
    if ((${#missing_packages[@]} > 0)); then
        missing_others+=("packages, on Debian or Ubuntu as root: apt-get install ${missing_packages[*]}")
    fi
    if ((${#missing_others[@]} > 0)); then
        echo "$1 has built nothing, because it needs:" >&2
        printf '  - %s\n' "${missing_others[@]}" >&2
        exit 1
    fi
}
