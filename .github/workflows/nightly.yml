# The thorough tests that the gate leaves out.
name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.paths }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        paths:
          - tests/unit tests/conformance
          - tests/simulation
          - tests/integration
          - tests/multiprocess
          - tests/architecture examples
          - tests/long
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # old releases come from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Check that the history has every release
        run: python3 -m tests.released.packages
      - uses: mamba-org/setup-micromamba@v2 # for Redis 6.2
      - run: .ci/install
      - run: make test-nightly ARGS="${{ matrix.paths }}"
