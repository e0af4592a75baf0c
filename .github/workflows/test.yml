# Calls the same make targets as a developer. This workflow has never run.
name: test

on:
  push:
    branches: ["**"]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0
  CARGO_PROFILE_DEV_DEBUG: 0

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # The short suite on a push, and the shards of the long one at night.
        shard: ${{ fromJSON(github.event_name == 'schedule' && '["1/4", "2/4", "3/4", "4/4"]' || '[""]') }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # earlier releases are built from the history
      - uses: actions/setup-java@v4
        with: { distribution: temurin, java-version: 17 }
      - run: echo "$CONDA/bin" >> "$GITHUB_PATH"
      - run: make test ${{ matrix.shard && format('ALL=1 SHARD={0}', matrix.shard) }}

  packages:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The package checks need Debian and root, and boot a system.
    container:
      image: rust:bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: apt-get update && apt-get install --yes cmake default-jdk-headless maven man-db python3-pip systemd
      - run: git config --global --add safe.directory "$PWD" && make dist
      - uses: actions/upload-artifact@v4
        with: { name: packages, path: target/dist }
