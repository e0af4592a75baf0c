#!/usr/bin/env bash
# Prints the directory of a PostgreSQL 14 or later, for machines without conda. That is an installed one, or else the
# distribution's, which is unpacked below .dev/ (or $OUTBOX_DEV_DIR) without root.
#
# Exit codes: 1 failed, 3 unavailable on this machine.
set -euo pipefail
shopt -s inherit_errexit nullglob

is_usable() { # directory
    [[ -x $1/bin/initdb && -x $1/bin/pg_ctl && $("$1/bin/postgres" --version) =~ \)\ ([0-9]+) ]] && ((BASH_REMATCH[1] >= 14))
}

installed() {
    type -P postgres || true
    printf '%s\n' /usr/lib/postgresql/*/bin/postgres /usr/pgsql-*/bin/postgres | sort --version-sort --reverse
}

while read -r program; do
    [ -n "$program" ] || continue
    dir=$(realpath -m "$program/../..")
    if is_usable "$dir"; then
        echo "$dir"
        exit
    fi
done < <(installed)

# Only the JIT compiler needs LLVM and Z3, which are larger than the rest together.
tree=$("$(dirname "${BASH_SOURCE[0]}")/debian.sh" unpack-with-dependencies postgresql 'llvm|libz3|perl|locales|-jit')
dir=$tree/relocated
if ! [ -d "$dir" ]; then
    umask 022 # the server can run as a different user
    rm -f "$tree"/usr/lib/postgresql/*/lib/llvmjit.so # without it, the server does not try to compile
    mkdir -p "$dir.new/bin"
    cat >"$dir.new/run" <<'END'
#!/bin/sh
# Runs the PostgreSQL program after which the link to this file is named, with the unpacked libraries.
tree=$(realpath "$(dirname "$0")/../..")
for folder in "$tree"/lib/*-linux-* "$tree"/usr/lib/*-linux-*; do
    export LD_LIBRARY_PATH="$folder${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
done
exec "$tree"/usr/lib/postgresql/*/bin/"${0##*/}" "$@"
END
    chmod +x "$dir.new/run"
    for program in "$tree"/usr/lib/postgresql/*/bin/*; do ln -sf ../run "$dir.new/bin/${program##*/}"; done
    mv -T "$dir.new" "$dir"
fi
if ! is_usable "$dir"; then
    echo "this distribution has no PostgreSQL 14 or later" >&2
    exit 3
fi
echo "$dir"
