# Run the exhaustive checks with new seeds, one job for each step of `scripts/prove --exhaustive`.
name: exhaustive

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "steps=$(scripts/prove --exhaustive "$GITHUB_RUN_ID" --names)" >>"$GITHUB_OUTPUT"

  step:
    needs: list
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    # The tests use Debian's packages, and create network and mount namespaces.
    container:
      image: python:3.15-bookworm
      options: --privileged
    env:
      STEP: ${{ matrix.step }}
      DEBIAN_11_MIRROR: ${{ vars.DEBIAN_11_MIRROR }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests and the benchmarks build earlier releases from their commits.
          fetch-depth: 0
      - uses: actions/setup-go@v6
        with:
          go-version: stable
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD" && scripts/prove --exhaustive "$GITHUB_RUN_ID" "$STEP"
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: ${{ matrix.step }}
          path: |
            build/prove
            build/fuzz/*/findings
            build/soak
