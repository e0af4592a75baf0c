#!/usr/bin/env bash
# Runs shellcheck and ruff on the repository's scripts, and mypy on those outside tests/. A script is a file that ends
# in .sh or .py, or an executable one that names a shell or Python in its first line.
# The scripts in scripts/unlinted.txt are exempt. That list takes the place of git's history, which a shallow clone lacks.
# A linter is installed from conda-forge when it first has a script to check.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

dev=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")
status=0

lint() { # package=version, its options as one word, scripts...
    local name=${1%=*} options
    echo "$name: $(($# - 2)) to check"
    if (($# == 2)); then return; fi
    read -ra options <<<"$2"
    scripts/install/conda-forge.sh "$dev/$name" "$1"
    "$dev/$name/bin/$name" "${options[@]}" -- "${@:3}" || status=1
}

files=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard | grep -vxFf scripts/unlinted.txt)
shell=() python=() typed=() django=() sqlalchemy=()
while IFS= read -r file; do
    [ -f "$file" ] || continue # deleted, but not yet committed
    line=
    if [ -x "$file" ]; then line=$(head -n 1 "./$file" | tr -d '\0'); fi
    if [[ $file == *.sh || $line =~ ^#!.*[/\ ](ba|da)?sh($|\ ) ]]; then
        shell+=("$file")
    elif [[ $file == *.py || $line == '#!'*python* ]]; then
        python+=("$file")
        case $file in
            tests/*) ;;
            examples/django/*) django+=("$file") ;;
            examples/sqlalchemy/*) sqlalchemy+=("$file") ;;
            *) typed+=("$file") ;;
        esac
    fi
done <<<"$files"

lint shellcheck=0.11.0 "--norc --external-sources" "${shell[@]}"
lint ruff=0.16.9 "check --isolated --no-cache --target-version=py315" "${python[@]}"
mypy="--strict --python-version=3.15 --scripts-are-modules --cache-dir=/dev/null"
lint mypy=2.3.0 "$mypy" "${typed[@]}"
# Each example is a program of its own, and mypy needs the types of its ORM.
if ((${#django[@]} + ${#sqlalchemy[@]} > 0)); then
    PATH=$(dirname "$(scripts/install/orms.sh python)"):$PATH
    lint mypy=2.3.0 "$mypy --python-executable=python" "${django[@]}"
    lint mypy=2.3.0 "$mypy --python-executable=python" "${sqlalchemy[@]}"
fi
exit "$status"
