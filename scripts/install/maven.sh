#!/usr/bin/env bash
# Installs from Maven into DIR, unless DIR already has the same artifacts. ARTIFACT is GROUP:NAME:VERSION.
#
#   maven.sh jars DIR POM | ARTIFACT..               copy the jars and their runtime dependencies
#   maven.sh unpack DIR ARTIFACT[:TYPE:CLASSIFIER]   unpack one archive
#
# Exit codes: 1 failed, 2 usage error, 3 unavailable on this machine (no Maven or registry).
set -euo pipefail

die() { local code=$1; shift; echo "maven.sh: $*" >&2; exit "$code"; }
usage() { sed -n '4,5s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

# Prints a pom that depends on the arguments.
pom_of() {
  local artifact group name version
  echo '<project><modelVersion>4.0.0</modelVersion><groupId>outbox-tailer.dev</groupId>'
  echo '<artifactId>download</artifactId><version>1</version><packaging>pom</packaging><dependencies>'
  for artifact; do
    IFS=: read -r group name version <<<"$artifact"
    echo "<dependency><groupId>$group</groupId><artifactId>$name</artifactId><version>$version</version></dependency>"
  done
  echo '</dependencies></project>'
}

(($# >= 3)) || usage
command=$1 dir=$2
shift 2
case $command in
  jars)
    if [[ -f $1 ]]; then pom=$(<"$1"); else pom=$(pom_of "$@"); fi
    goal=(copy-dependencies -DincludeScope=runtime)
    ;;
  unpack) pom="$(pom_of)<!-- $1 -->" goal=(unpack "-Dartifact=$1") ;;
  *) usage ;;
esac

# The copy of the pom marks a completed download. If the pom has changed, download again.
installed() { [[ -f $dir/pom.xml && $(<"$dir/pom.xml") == "$pom" ]]; }
if installed; then exit; fi
umask 022 # PostgreSQL runs as a different user
mkdir -p "$(dirname "$dir")"
exec 9>"$dir.lock"
flock 9 # another process might be installing it
if installed; then exit; fi

here=$(dirname "${BASH_SOURCE[0]}")
java_home=$("$here/java.sh" home)
mvn=$("$here/java.sh" mvn)
tmp=$(mktemp -d "$dir.XXXXXX")
trap 'rm -rf "$tmp"' EXIT
echo "$pom" >"$tmp/pom.xml"
JAVA_HOME=$java_home "$mvn" -q -B -Dstyle.color=never -f "$tmp/pom.xml" -DoutputDirectory="$tmp/out" \
  "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:${goal[0]}" "${goal[@]:1}" </dev/null >"$tmp/log" 2>&1 ||
  die 3 "$1 is unavailable: Maven could not fetch it: $(sed -n '/ERROR/{s/^.*\[ERROR\] *//p;q}' "$tmp/log" | cut -c 1-300)"
# PostgreSQL's jar only wraps another archive.
find "$tmp/out" -maxdepth 1 -name '*.txz' -execdir tar --no-same-owner -xf {} \; -delete
mv "$tmp/pom.xml" "$tmp/out"
rm -rf "$dir"
mv -T "$tmp/out" "$dir"
