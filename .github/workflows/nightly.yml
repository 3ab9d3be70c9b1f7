# Everything that is too slow for a pull request: the thorough tests and the short rows of the version matrix.
name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    name: make ci
    runs-on: ubuntu-24.04
    timeout-minutes: 180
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
      - name: Check that the history has every release
        run: python3 -m tests.released.packages
      - run: make ci
