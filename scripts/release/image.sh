#!/usr/bin/env bash
# make image: builds docker/Dockerfile as `outbox-tailer` with docker, podman or buildah, whichever is available. It
# then runs the unpacked image under chroot (scripts/release/run-in-tree.sh), as the image's user, and checks that it publishes from
# a real PostgreSQL to a real Kafka. Needs root.
# PUSH=NAME:TAG then pushes the image to a registry.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
dev=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")
mkdir -p "$dev"
work=$(mktemp -d "$dev/image.XXXXXX")
chmod 755 "$work"
leave() {
    if [ -n "${container:-}" ]; then "$engine" rm "$container" >/dev/null; fi
    rm -rf "$work"
}
trap leave EXIT

# Debian's buildah needs neither a running service nor namespaces of its own.
choose_engine() {
    for engine in docker podman; do
        if "$engine" info >/dev/null 2>&1; then return; fi
    done
    engine=buildah
    scripts/install/debian.sh buildah
    export BUILDAH_ISOLATION=chroot STORAGE_DRIVER=vfs STORAGE_OPTS=
}

# If the registries are unreachable, build substitutes for the Dockerfile's base images.
base_images() {
    local image
    sed -n 's/^FROM \([^ ]*\).*/\1/p' docker/Dockerfile | while read -r image; do
        # A substitute, even one from an earlier run, must never be pushed.
        if [ -n "${PUSH:-}" ]; then "$engine" pull "$image" >/dev/null; fi
        if "$engine" inspect --type image "$image" >/dev/null 2>&1; then continue; fi
        if timeout 600 "$engine" pull "$image" >/dev/null 2>&1; then continue; fi
        echo "== $image cannot be pulled: made of Debian's packages"
        scripts/release/base-image.sh "$image" "$work/base"
        import "$work/base" "$image"
        rm -rf "$work/base"
    done
}

import() { # root file system, image name
    if [ "$engine" != buildah ]; then
        tar -C "$1" -c . | "$engine" import --change 'ENV PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin' - "$2" >/dev/null
        return
    fi
    container=$(buildah from scratch)
    buildah add --quiet "$container" "$1" / >/dev/null
    buildah config --env PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin "$container"
    buildah commit --quiet "$container" "$2" >/dev/null
    buildah rm "$container" >/dev/null
    container=
}

unpack() { # image, destination; prints the entry point and the user
    if [ "$engine" = buildah ]; then
        container=$(buildah from "$1")
        cp -a "$(buildah mount "$container")" "$2"
        buildah inspect --format '{{.OCIv1.Config.User}} {{index .OCIv1.Config.Entrypoint 0}}' "$container"
    else
        container=$("$engine" create "$1")
        mkdir "$2"
        "$engine" export "$container" | tar -x -C "$2"
        "$engine" inspect --format '{{.Config.User}} {{index .Config.Entrypoint 0}}' "$1"
    fi
}

choose_engine
base_images
echo "== $engine builds the image"
# With --git-dir, git does not fall back on a repository that merely contains this directory.
commit=$(git --git-dir .git describe --always --dirty --abbrev=12 --exclude '*') || echo "== the image will name no commit"
"$engine" build --pull=false --build-arg OUTBOX_COMMIT="$commit" --file docker/Dockerfile --tag outbox-tailer .
unpack outbox-tailer "$work/image" >"$work/starts"
read -r user program <<<"$(<"$work/starts")"
echo "== $program as $user"
scripts/release/test-installed.sh "$work/image" "$user" "$program" a_steady_stream_meets_the_delivery_guarantees kafka_is_reached_over_tls \
    a_small_comparison_needs_no_temporary_directory
scripts/release/check-deployments.sh
if [ -n "${PUSH:-}" ]; then
    "$engine" tag outbox-tailer "$PUSH"
    "$engine" push "$PUSH"
fi
