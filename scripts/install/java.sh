#!/usr/bin/env bash
# Finds Java 25 or later, and Maven. What is not installed is fetched from conda-forge into .dev/ (or $OUTBOX_DEV_DIR).
#
#   java.sh home        print the directory of the JDK
#   java.sh mvn         print the path of Maven
#   java.sh installed   succeed if neither has to be fetched
#
# Exit codes: 1 failed, 2 usage error, 3 unavailable on this machine (not installed, and no conda).
set -euo pipefail

here=$(dirname "${BASH_SOURCE[0]}")
dir=$(realpath -m "${OUTBOX_DEV_DIR:-$here/../../.dev}")/java

installed_home() {
    local java settings version
    for java in ${JAVA_HOME:+"$JAVA_HOME/bin/java"} java; do
        settings=$("$java" -XshowSettings:properties -version 2>&1) || continue
        version=$(sed -n 's/^ *java.specification.version = \([0-9]*\).*/\1/p' <<<"$settings")
        if ((version >= 25)); then
            sed -n 's/^ *java.home = //p' <<<"$settings"
            return
        fi
    done
    return 3
}

fetched() { # path below the directory
    if ! [ -d "$dir" ] && ! "$here/conda-forge.sh" available; then
        echo "Kafka needs Java 25 or later and Maven, or conda to fetch them" >&2
        exit 3
    fi
    "$here/conda-forge.sh" "$dir" openjdk=25 maven
    echo "$dir/$1"
}

case ${1:-} in
    home) installed_home || fetched lib/jvm ;;
    mvn) type -P mvn || fetched bin/mvn ;;
    installed) { installed_home && type -P mvn; } >/dev/null ;;
    *) sed -n '4,6s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2 ;;
esac
