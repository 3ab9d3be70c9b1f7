"""Runs an application on one member, in virtual time."""

import sys

import structlog

from dbgrains import DbgrainsError
from dbgrains.config import ClusterConfig
from dbgrains.testing import Simulation, Stage


def simulate(scenario, *kinds, **stage):
    """`scenario` gets the simulation and its member. `stage` has further arguments of `Stage`."""

    async def start(sim):
        await sim.open_database()
        await scenario(sim, await sim.add_member("host"))

    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    Simulation(Stage(kinds=lambda _: list(kinds), config=ClusterConfig(), **stage), seed=1).run(start)


def run(main, *kinds):
    """`main` gets the member's cluster."""
    simulate(lambda _, member: member.process.run(main(member.cluster)), *kinds)


async def outcome_of(call):
    try:
        return await call
    except DbgrainsError as error:
        return type(error).__name__
