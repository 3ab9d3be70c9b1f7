"""Deterministic simulation: whole clusters in virtual time, under faults generated from a seed.

    timeline    simulated processes, each with its own event loop and clock, in one thread
    network     TCP-like streams between the processes
    database    the identity storage server, with fault injection
    table       an external database that checks fencing tokens, and the log of state writes
    membership  the service registry; `ordered_membership` is the variant with numbered views
    simulation  real members and clients, wired to these simulated components
    faults      fault schedules and their injection
    history     the record of a run
    checkers    invariants that a history must satisfy
    storm       randomized fault tests: run a seed, replay it, shrink a failing schedule and report it

Use it through `dbgrains.testing.pytest_plugin`. See `docs/guides/simulation.md` for a guide.
"""
