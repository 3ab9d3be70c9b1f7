# The README's test command and the linters, on every supported Python, and the compatibility tests.
# nightly.yml runs the other thorough tests.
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
  make:
    name: make ${{ matrix.target }} on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test]
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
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

  compat:
    name: Old releases and private APIs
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
      - name: Install the servers, without which their tests are skipped
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends redis-server postgresql pgbouncer
      - run: make compat
