#!/usr/bin/env bash
# Installs the libraries of the ORM examples below .dev/ (OUTBOX_DEV_DIR overrides), and prints where they are:
#
#   orms.sh python   a Python with Django, its type stubs, SQLAlchemy and Alembic
#   orms.sh java     the folder with the jars of Hibernate and Flyway
set -euo pipefail

root=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd)
dev=$(realpath -m -- "${OUTBOX_DEV_DIR:-$root/.dev}")

python() {
    local home=$dev/python-orms wanted
    wanted=$(cat "$root"/examples/{django,sqlalchemy}/requirements.txt; echo 'django-stubs==6.1.4')
    "$root/scripts/install/conda-forge.sh" "$home" python=3.15
    (
        flock 9
        if [[ ! -f $home/installed.txt || $(<"$home/installed.txt") != "$wanted" ]]; then
            echo "$wanted" >"$home/wanted.txt"
            "$home/bin/python" -I -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
                --requirement "$home/wanted.txt" >&2
            mv "$home/wanted.txt" "$home/installed.txt"
        fi
    ) 9>"$home.lock"
    echo "$home/bin/python"
}

case ${1:-} in
    python) python ;;
    java)
        "$root/scripts/install/maven.sh" jars "$dev/hibernate" "$root/examples/hibernate/pom.xml"
        echo "$dev/hibernate"
        ;;
    *) sed -n '4,5s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2 ;;
esac
