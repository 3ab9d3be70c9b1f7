"""A member of the rehearsal, on the previous release or the checkout. `--store` stores the savers' data and exits."""

import os
import shlex
import sys
from dataclasses import replace
from itertools import chain
from pathlib import Path

import structlog

import dbgrains
from dbgrains import Cluster
from dbgrains.run import run
from dbgrains.testing.member_process import announce, parent_gone
from tests.long.chaos.bank_deployment import cluster_of
from tests.long.chaos.member import parser
from tests.long.chaos.rehearsal import savings
from tests.long.chaos.rehearsal.savers import Cohorts, Savers


def program() -> Cluster:
    """For `dbgrains --program`."""
    return cluster_of(parser().parse_args(shlex.split(os.environ["REHEARSAL_ARGUMENTS"])), application=savings)


async def _store_lasting_data(savers: Savers, cohorts: Cohorts) -> None:
    await savers.open(cohorts.everyone)
    await savers.apply_for_loans(chain(*cohorts.old_loans))
    await savers.welcome(cohorts.welcome)


async def _store_timed_data(savers: Savers, cohorts: Cohorts, midnight: float) -> None:
    await savers.schedule_interest(cohorts.interest, midnight)
    await savers.store_expiring_data(cohorts.statements["old"], "old")


def _log_to(path: Path) -> None:
    with path.open("a") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
    steps = structlog.processors
    structlog.configure(
        processors=[steps.add_log_level, steps.TimeStamper("iso"), steps.format_exc_info, steps.JSONRenderer()],
        wrapper_class=structlog.make_filtering_bound_logger("info"),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )


def main() -> int:
    arguments = parser()
    arguments.add_argument("--store", choices=["lasting", "timed"])
    arguments.add_argument("--size", type=int)
    arguments.add_argument("--midnight", type=float)
    options = arguments.parse_args()

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.system.id, package=dbgrains.__file__, code=savings.CODE)
        savers = Savers(cluster, concurrency=64)
        if options.store == "lasting":
            await _store_lasting_data(savers, Cohorts(options.size))
        elif options.store == "timed":
            await _store_timed_data(savers, Cohorts(options.size), options.midnight)
        else:
            await parent_gone()

    _log_to(Path(os.environ["REHEARSAL_LOGS"], f"{options.node}.log"))
    member = cluster_of(options, application=savings)
    if options.store:  # at this rate of runs, a member can stall for longer than its lease
        member.config = replace(member.config, hard_fence="off")
    return run(member, until=until)


if __name__ == "__main__":
    sys.exit(main())
