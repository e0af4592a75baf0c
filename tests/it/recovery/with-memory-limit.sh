#!/bin/sh
# Runs $PROGRAM in a private mount namespace, where its control group appears to have a limit of $LIMIT_BYTES.
# Nothing enforces that limit.
# shellcheck disable=SC2016 # the inner shell expands the variables
exec unshare --map-root-user --mount -- sh -e -c '
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mkdir /sys/fs/cgroup/memory
    echo "$LIMIT_BYTES" >/sys/fs/cgroup/memory.max
    echo "$LIMIT_BYTES" >/sys/fs/cgroup/memory/memory.limit_in_bytes
    exec "$PROGRAM" "$@"' sh "$@"
