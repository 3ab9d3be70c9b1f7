# The long runs: faults and planned maintenance on real servers, the simulation with all seeds, and the Compose demo.
name: Weekly

on:
  schedule:
    - cron: "41 4 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: proof, minutes: 90 }
          - { target: maintenance, minutes: 30 }
          - { target: sim, minutes: 360 }
          - { target: compose-test, minutes: 45 }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - if: matrix.target == 'maintenance' # it installs a newer PostgreSQL
        uses: mamba-org/setup-micromamba@v2
      - run: .ci/install
      - run: make ${{ matrix.target }}
