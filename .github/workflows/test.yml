name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  short:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: scripts/demo
      - run: scripts/test
      - run: scripts/test --coverage
      - uses: actions/upload-artifact@v4
        with:
          name: coverage
          path: build/coverage

  all:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The tests use Debian's packages, and create network and mount namespaces.
    container:
      image: python:3.15-bookworm
      options: --privileged
    env:
      DEBIAN_11_MIRROR: ${{ vars.DEBIAN_11_MIRROR }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build earlier releases from their commits.
          fetch-depth: 0
      - uses: actions/setup-go@v6
        with:
          go-version: stable
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD" && .ci/run
