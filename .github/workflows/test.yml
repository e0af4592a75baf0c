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
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          fetch-depth: 0 # earlier releases are built from the history
      - uses: actions/setup-java@cf277c60eb25467037889841efdb72551f06f6c3 # v4.9.1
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
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: apt-get update && apt-get install --yes cmake default-jdk-headless maven man-db python3-pip systemd
      - run: git config --global --add safe.directory "$PWD" && make dist
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with: { name: packages, path: target/dist }
