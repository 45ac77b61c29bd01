name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        # The oldest runners, so that the command needs no newer glibc than 2.35.
        include:
          - { what: command, runner: ubuntu-22.04 }
          - { what: command, runner: ubuntu-22.04-arm }
          - { what: wheel, runner: ubuntu-22.04 }
          - { what: npm, runner: ubuntu-22.04 }
          - { what: crates, runner: ubuntu-22.04 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          # cargo cannot install from a shallow clone.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.95.0
      - uses: actions/setup-node@v4
        if: matrix.what == 'npm'
        with:
          node-version: 20
      - run: .ci/release ${{ matrix.what }} "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.what }}-${{ matrix.runner }}
          path: dist/

  publish:
    needs: build
    runs-on: ubuntu-22.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --repo "$GITHUB_REPOSITORY" --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
