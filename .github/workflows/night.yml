name: night

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade builds a released commit, and cargo cannot install from a shallow clone.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: .ci/night

  # .ci/night skips these tests above, because they need root.
  as-root:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - uses: mamba-org/setup-micromamba@v2
      - run: cargo build --release --locked -p rolecast-cli
      - run: sudo env "PATH=$PATH" NO_SKIPS=1 .ci/kubernetes target/release/rolecast
      - run: sudo env NO_SKIPS=1 tests/systemd/run target/release/rolecast
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends faketime nftables prometheus
      - run: sudo env ROLECAST_THOROUGH=1 python3 tests/manual/incidents.py target/release/rolecast age queue
