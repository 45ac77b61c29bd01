name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          # The checks of released programs read the released commit.
          fetch-depth: 0
      # The lints belong to this compiler.
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy, rustfmt
      # The night also tests the oldest and the newest versions that the clients support.
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      # Only root may make the network namespaces that some tests need.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" CI=true CARGO_DENY_ADVISORIES=1 NO_SKIPS=1 .ci/run
      - name: let the cache read what root has built
        if: always()
        run: sudo chown -R "$USER" . ~/.cargo

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
      - uses: Swatinem/rust-cache@v2
      - run: cargo run --locked -- demo
      # The other tests use tools and files that only Linux has.
      - run: 'cargo test --locked -p rolecast-cli --test cli posix::'
