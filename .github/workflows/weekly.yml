# Every long run that checks a guarantee. tests/architecture/test_schedules.py names the ones that have no schedule.
name: Weekly

on:
  schedule:
    - cron: "41 4 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    name: make ${{ matrix.target }} ${{ matrix.args }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include:
          # Faults in real processes
          - { target: proof, minutes: 90 }
          - { target: chaos, minutes: 120 }
          - { target: rehearsal, minutes: 90 }
          - { target: maintenance, minutes: 30 }
          - { target: rolling, minutes: 60 }
          - { target: soak, minutes: 360 }
          # One feature at a large size
          - { target: deposits, minutes: 30 }
          - { target: deposits, args: --store postgres, minutes: 30 }
          - { target: workflows, minutes: 60 }
          - { target: workflows, args: --store postgres, minutes: 60 }
          - { target: reminders, minutes: 60 }
          - { target: migration, minutes: 60 }
          - { target: repairs, minutes: 60 }
          # Simulations, models and generated input
          - { target: sim, minutes: 360 }
          - { target: orders, minutes: 120 }
          - { target: states, minutes: 360 }
          - { target: twins, minutes: 120 }
          - { target: fuzz, minutes: 240 }
          # What users install and run it with
          - { target: compose-test, minutes: 45 }
          - { target: stops, minutes: 90 }
          - { target: packages, minutes: 45 }
          - { target: matrix, args: floor, minutes: 120 }
          - { target: registries, minutes: 180 }
          - { target: collector, minutes: 45 }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # old releases come from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - if: contains(fromJSON('["proof", "registries", "collector"]'), matrix.target) # they build a checker or servers
        uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - if: contains(fromJSON('["maintenance", "twins"]'), matrix.target) # they install a newer PostgreSQL or Redis 6.2
        uses: mamba-org/setup-micromamba@v2
      - run: .ci/install
      - if: matrix.target != 'chaos'
        run: make ${{ matrix.target }} ARGS="${{ matrix.args }}"
      - if: matrix.target == 'chaos' # only root can inject its network faults, which are otherwise skipped
        run: sudo env "PATH=$PATH" make chaos
