name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # `check` answers first. The shards together are `make test`.
        include:
          - {name: check, command: make check}
          - {name: test-1, command: .ci/run, shard: 1/2}
          - {name: test-2, command: .ci/run, shard: 2/2}
    name: ${{ matrix.name }}
    env:
      STACK_TEST_SHARD: ${{ matrix.shard || '1/1' }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - uses: actions/setup-node@v4
        with:
          node-version-file: crates/console/web/package.json
      # For SeaweedFS, Traefik and cargo-deny.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Only dependencies: the crates of the workspace are built again anyway.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: ${{ github.ref == 'refs/heads/main' && matrix.name == 'check' }}
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: times-${{ matrix.name }}
          path: target/test-times.tsv
          if-no-files-found: ignore
