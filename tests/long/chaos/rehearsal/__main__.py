"""Rehearses a year in production: python -m tests.long.chaos.rehearsal [--store redis] [--size 100000]

The bank starts on the previous release, with stored runs and grains. Under load, it goes through the events in year.py,
and is audited. The report is build/rehearsal/index.html, next to the members' logs. Exits with status 1 on a violation.

The databases are Redis with Sentinels, and then PostgreSQL with a synchronous standby. The size is a multiple of 1,000.

No clock is faked. Midnight and the retention are a few minutes away, and are chosen from the speed at which the data is
stored. They must not precede the second upgrade, so on a machine whose speed varies, postpone them with --slowdown 3.
On two cores, the slowest call during the backlog can take five seconds or more. The rehearsal fails if a customer's
call reaches its timeout of ten seconds.
"""

import argparse
import asyncio
import logging
import random
import shutil
import signal
import sys
import traceback
from contextlib import AsyncExitStack
from pathlib import Path

import structlog

from dbgrains.testing.postgres_server import binaries
from tests.long.chaos.bank_deployment import DATABASES
from tests.long.chaos.member import now
from tests.long.chaos.proof import BANKS, about_run
from tests.long.chaos.rehearsal.production import Production
from tests.long.chaos.rehearsal.report import Rehearsal, write_report
from tests.long.chaos.rehearsal.sampler import sampling
from tests.long.chaos.rehearsal.savers import SIZE_STEP, Cohorts
from tests.long.chaos.rehearsal.year import Year
from tests.released.packages import PREVIOUS
from tests.support.progress import say

BASELINE_S = 10.0
"""The load runs on the previous release for this long."""

VIOLATIONS_PRINTED = 20


async def rehearse(store: str, *, size: int, seed: int, slowdown: float, logs: Path) -> Rehearsal:
    logs.mkdir(parents=True, exist_ok=True)
    for earlier in logs.glob("*.log"):
        earlier.unlink()
    async with AsyncExitStack() as stack:
        database, _ = DATABASES[store]
        production = Production(store, stack.enter_context(database()), seed=seed, logs=logs)
        stack.callback(shutil.rmtree, production.folder, ignore_errors=True)
        say(f"{store}: {PREVIOUS} is storing {size:,} runs and grains")
        await production.fill(size, slowdown=slowdown)
        await stack.enter_async_context(production)
        samples = await stack.enter_async_context(sampling(production))
        report = Rehearsal(store, now(), calls=production.calls(), samples=samples)
        year = Year(production, Cohorts(size), random.Random(seed), report)
        try:
            await production.quiet(BASELINE_S)
            await year.run()
            report.ended = now()
            await production.stop_calling()
            await year.audit()
        except Exception as error:  # noqa: BLE001  the report shows what led to it
            traceback.print_exc()
            report.violations.append(f"the rehearsal stopped: {error!r}")
            report.ended = now()
    return report


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--store", choices=BANKS, help="only this database (default: one after the other)")
    parser.add_argument("--size", type=int, default=100_000, help="stored runs (30%%) and grains (70%%)")
    parser.add_argument(
        "--slowdown", type=float, default=1.5, help="allow for a machine this many times slower than idle"
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, default=Path("build/rehearsal"))
    options = parser.parse_args()
    if options.size <= 0 or options.size % SIZE_STEP:
        parser.error(f"--size: got {options.size}, expected a positive multiple of {SIZE_STEP}")
    if options.store != "redis" and binaries() is None:
        parser.error("PostgreSQL is not installed: apt install postgresql, or pass --store redis")
    return options


def main() -> int:
    options = _options()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the servers must end with this process
    about, reports = about_run("rehearsal", options.seed), list[Rehearsal]()
    for name in [options.store] if options.store else BANKS:
        store, logs = BANKS[name].store, options.folder / name
        report = asyncio.run(
            rehearse(store, size=options.size, seed=options.seed, slowdown=options.slowdown, logs=logs)
        )
        for violation in report.violations[:VIOLATIONS_PRINTED]:
            say(f"  {violation}")
        say(f"  WRONG: {len(report.violations):,} violations" if report.violations else f"  exact: {report.audited}")
        reports.append(report)
        write_report(options.folder, reports, about)
    say(str(options.folder / "index.html"))
    return 1 if any(report.violations for report in reports) else 0


if __name__ == "__main__":
    sys.exit(main())
