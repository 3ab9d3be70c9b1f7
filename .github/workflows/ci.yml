# The gate on the oldest supported Python, the linters and the README's test command on the others, and the short rows of
# the version matrix.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    name: The gate
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # old releases come from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Check that the history has every release
        run: python3 -m tests.released.packages
      - run: .ci/run

  make:
    name: make ${{ matrix.target }} on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test]
        python: ["3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install the servers and luacheck, without which their checks are skipped
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends redis-server postgresql pgbouncer lua-check
      - run: make ${{ matrix.target }}
      - if: matrix.target == 'test'
        name: Run the tests that are marked `gate`
        run: make test ARGS='-m only_gate'

  matrix:
    name: Version matrix
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # old releases come from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The last one becomes python3.
          python-version: |
            3.15
            3.11
      - run: .ci/install
      - run: .ci/matrix
