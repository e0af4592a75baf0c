# Calls the same make targets as a developer, and publishes a tag.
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
    # Actions sets CI=true, so a skipped test fails. Some tests unpack Debian 12's packages, or mount a file system.
    # --init reaps the servers that the tests kill.
    container: &debian
      image: docker.io/library/rust:1.100.1-bookworm
      options: --privileged --init --shm-size 2g
    strategy:
      fail-fast: false
      matrix:
        # The short suite on a push, and the shards of the long one at night.
        shard: ${{ fromJSON(github.event_name == 'schedule' && '["1/4", "2/4", "3/4", "4/4"]' || '[""]') }}
    steps:
      - &checkout
        uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          fetch-depth: 0 # earlier releases are built from the history
          persist-credentials: false
      - if: startsWith(github.ref, 'refs/tags/v')
        run: scripts/release/check-tag.sh "$GITHUB_REF_NAME"
      - &micromamba
        uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with: { init-shell: none }
      - run: scripts/install/prerequisites.sh
      - &trust
        run: git config --system --add safe.directory "$PWD" # the runner's user owns the checkout
      - run: rustup component add clippy rustfmt
      # Each night, the model-based test draws other histories.
      - if: github.event_name == 'schedule'
        run: echo "OUTBOX_MODEL_DATE=$(date -u +%Y%m%d)" >>"$GITHUB_ENV"
      - run: make test ${{ matrix.shard && format('ALL=1 SHARD={0}', matrix.shard) || 'test-rest' }}

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: *debian
    permissions:
      contents: write
      packages: write
    steps:
      - *checkout
      - *micromamba
      - run: scripts/install/prerequisites.sh release
      - *trust
      - run: make dist check-install
      - run: scripts/release/publish.sh
        env:
          GH_TOKEN: ${{ github.token }}
