# Runs the gate for each change, and the long tests at night and before it publishes a tag.
name: test

on:
  # Other branches are tested through their pull requests.
  push:
    branches: [main]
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
  gate:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # Actions sets CI=true, so a skipped test fails. Some tests unpack Debian 12's packages, or mount a file system.
    # --init reaps the servers that the tests kill.
    container: &debian
      image: docker.io/library/rust:1.100.1-bookworm
      options: --privileged --init --shm-size 2g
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
      # The cache has the built dependencies and the downloaded servers. Only the gate of main writes it.
      - &cache
        uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
        with:
          shared-key: tests-${{ hashFiles('scripts/install/**', 'scripts/kafka*', 'scripts/postgres.sh') }}
          cache-directories: .dev
          save-if: ${{ github.job == 'gate' && github.ref == 'refs/heads/main' }}
      - run: .ci/run

  long:
    if: github.event_name == 'schedule' || startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: *debian
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13]
    steps:
      - *checkout
      - *micromamba
      - run: scripts/install/prerequisites.sh
      - *trust
      - run: rustup component add clippy rustfmt
      - *cache
      # Each night, the model-based test draws other histories.
      - if: github.event_name == 'schedule'
        run: echo "OUTBOX_MODEL_DATE=$(date -u +%Y%m%d)" >>"$GITHUB_ENV"
      - run: make test ALL=1 SHARD=${{ matrix.shard }}/${{ strategy.job-total }}

  # This job builds what is published, so it uses no cache.
  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: [gate, long]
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
