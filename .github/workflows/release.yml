name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  command:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The command is linked and tried with this image's glibc 2.35, which the README promises. The runner's is newer.
    container: ubuntu:22.04
    timeout-minutes: 45
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl gcc git libc6-dev python3 python3-venv
        env:
          DEBIAN_FRONTEND: noninteractive
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
      - run: .ci/release command "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: command-${{ matrix.runner }}
          path: dist/

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
      - name: install the GNU tools that the script uses
        run: |
          brew install bash coreutils findutils gnu-tar
          for tools in coreutils findutils gnu-tar; do
            echo "$(brew --prefix "$tools")/libexec/gnubin" >>"$GITHUB_PATH"
          done
      - run: '"$(brew --prefix)/bin/bash" .ci/release command "$GITHUB_REF_NAME"'
      - uses: actions/upload-artifact@v7
        with:
          name: command-macos
          path: dist/

  packages:
    strategy:
      matrix:
        what: [wheel, npm, crates]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          # cargo cannot install from a shallow clone.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.100.1
      - uses: actions/setup-node@v7
        if: matrix.what == 'npm'
        with:
          node-version: 26
      - run: .ci/release ${{ matrix.what }} "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.what }}
          path: dist/

  publish:
    needs: [command, macos, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --repo "$GITHUB_REPOSITORY" --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
