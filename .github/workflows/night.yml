name: night

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      jobs: ${{ steps.list.outputs.jobs }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "jobs=$(.ci/night --list | cut -d ' ' -f 1 | jq --raw-input . | jq --slurp --compact-output .)" >>"$GITHUB_OUTPUT"

  night:
    needs: list
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(needs.list.outputs.jobs) }}
    runs-on: ubuntu-24.04
    # Above the longest limit in .ci/night.
    timeout-minutes: 170
    steps:
      - uses: actions/checkout@v7
        with:
          # Some jobs build the released commit, and cargo cannot install from a shallow clone.
          fetch-depth: 0
      # The counts in tests/instructions.txt belong to this compiler.
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
      # Only root may make the network namespaces that some jobs need.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" NO_SKIPS=1 NIGHT_BUDGET=35m .ci/night ${{ matrix.job }}
