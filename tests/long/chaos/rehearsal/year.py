"""The rehearsal's events. Each asserts that it has happened, and returns a description for the report.

At the default size, a member of the previous release first stores 70,000 grains and 30,000 runs, by ordinary calls. Of
the runs, 15,000 sleep until "midnight", 3,000 wait for a signal, and 12,000 have ended. Three members of that release
then serve the bank's ten customers, who send about ten requests a second throughout these events:

- Upgrade. Waiting runs finish during it. Keys that the previous release has stored still deduplicate.
- Rollback to the previous release, by the steps of UPGRADING.md. Runs that the checkout has started finish there, and
  the checkout's keys still deduplicate. A second upgrade follows.
- Edited workflow, with `patched`. Runs of both versions finish, and only the new runs take the new step.
- Faulty deployment. `dbgrains workflows --check` predicts how many runs would block. Deployed anyway, the code blocks
  old runs and fails new runs.
- Its rollback. Blocked runs resume automatically, and failed runs after `--state failed --retry`.
- Midnight backlog. The 15,000 runs are due at one instant. None wakes early, and each commits one transaction.
- Database failover. The primary is killed while runs advance, and they all finish.
- Staging copy. A member runs on a copy of the database, and production gets none of its writes.
- Schema change. The savers' bookings get a new type, with an upgrade function. `dbgrains migrate --check` counts the
  old values exactly, before and after the deployment. `dbgrains migrate` converts them, and a second deployment drops
  the function. Savers make bookings during both deployments and the migration.
- Repair. A booking of an active saver is corrected with `dbgrains state get` and `state put`. The first put is skipped,
  because the saver has changed since the get. The saver's next booking must preserve the correction.
- Expiry. 6,000 runs, keys and topic messages of the previous release, and 600 of the checkout, leave the database.
  Newer ones stay.

Each deployment also stores up to twenty jobs a second, and reports the longest delay of one.

Calls may fail only in the failover, with errors that allow a retry. At the end, the bank must pass its audit. A second
audit reads the database directly, and compares every stored grain and run with what the events must have left.
"""

import asyncio
import json
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random

from dbgrains.state.receipts.stored_keys import BUCKETS_PER_RETENTION
from tests.long.chaos.drawn_faults import BANK_FAILOVERS
from tests.long.chaos.faults_of_copies import STAGING_COPY
from tests.long.chaos.member import now
from tests.long.chaos.proof import SETTLED_S
from tests.long.chaos.rehearsal.audit import SavingsAudit, unconverted_savers
from tests.long.chaos.rehearsal.job_delay import longest_job_delay_s
from tests.long.chaos.rehearsal.production import Production
from tests.long.chaos.rehearsal.report import Event, Rehearsal
from tests.long.chaos.rehearsal.savers import Cohorts, Savers
from tests.long.chaos.rehearsal.savings import Saver
from tests.long.chaos.rehearsal.stored import stored_in
from tests.released.packages import PREVIOUS, ROOT
from tests.support.progress import say

CHECK = "workflows --check saver.loan --json"
TOO_SLOW = "stored data was due or gone before the upgrade had ended. On a busy machine, raise --slowdown"
BOOKINGS = "saver.bookings"
REQUEST_INTERVAL_S = 0.05


class Year:
    """Takes a filled `Production` through the events, and records them and their violations in `report`."""

    def __init__(self, production: Production, cohorts: Cohorts, draw: Random, report: Rehearsal) -> None:
        self._production, self._cohorts, self._draw, self._report = production, cohorts, draw, report
        self._savers = Savers(production.client, concurrency=8)
        self._stored = stored_in(production.servers, production.name)
        self._audit = SavingsAudit(cohorts)
        self._loans = Counter(waiting=sum(map(len, cohorts.old_loans)))
        """The number of loans that must reach each state."""
        self._deployment_count = 0
        self._last_expiry = math.inf
        """The timestamp by which all data that is to expire has done so."""

    async def run(self) -> None:
        await self._event(f"Upgrade from {PREVIOUS}", self._upgrade)
        await self._event(f"Rollback to {PREVIOUS}", self._downgrade)
        await self._event("Second upgrade", self._upgrade_again)
        await self._event("Edited workflow", self._edit)
        await self._event("Faulty deployment", self._faulty_deployment)
        await self._event("Rollback of the code", self._rollback)
        await _sleep_until(self._production.midnight)
        await self._event("Midnight backlog", self._midnight)
        await self._event("Database failover", self._failover, may_fail_calls=True)
        await self._event("Staging copy", self._staging)
        await self._event("Schema change", self._schema_change)
        await self._event("Repair", self._repair)
        await self._event("Expiry", self._expiry)

    async def audit(self) -> None:
        customers = self._production.customers
        self._report.violations += await asyncio.to_thread(self._audit.violations, self._stored)
        self._report.violations += await customers.check(SETTLED_S)
        self._report.audited = f"{customers}; {self._audit}"

    async def _event(self, name: str, happen: Callable[[], Awaitable[str]], *, may_fail_calls: bool = False) -> None:
        """An event lasts until every account has responded again. It includes the failed calls since the last one."""
        production, events = self._production, self._report.events
        since = events[-1].ended if events else 0
        events.append(event := Event(name, now()))
        try:
            event.checked = await happen()
            await production.answers()
        finally:
            event.ended = now()
        failed_calls = [call for call in production.calls() if call.ended > since and not call.ok]
        failed = [call.outcome for call in failed_calls]
        if self._savers.errors:
            event.checked += f" {len(self._savers.errors):,} requests of savers were retried; the plots omit savers."
        failed, self._savers.errors = failed + self._savers.errors, []
        if not may_fail_calls:
            self._report.violations += [f"{name}: {count} × {error}" for error, count in Counter(failed).items()]
        late = "" if event.job_delay_s is None else f", jobs at most {event.job_delay_s:.2f} s late"
        say(f"  {name}: {event.ended - event.began:.0f} s, {len(failed)} failed calls{late}. {event.checked}")
        if failed_calls and not may_fail_calls:
            say(f"    The first failure: {failed_calls[0].detail}")
        assert all(member.exit_code is None for member in production.members.values()), production.members

    async def _deploy(self, code: str, *, tree: Path = ROOT) -> None:
        """Replace all members, and record the longest delay of a job in the current event."""
        production, event = self._production, self._report.events[-1]
        self._deployment_count += 1
        name = str(self._deployment_count)
        delay_s = await longest_job_delay_s(production.client, name, production.deploy(code, tree=tree))
        event.job_delay_s = max(delay_s, event.job_delay_s or 0.0)

    async def _upgrade(self) -> str:
        cohorts = self._cohorts
        loans, statements = cohorts.old_loans.upgrade, cohorts.statements["old"]
        await asyncio.gather(self._deploy("original"), self._approve(loans))
        await self._assert_nothing_was_due(statement_count=len(statements))

        await self._savers.store_expiring_data(cohorts.statements["new"], "new")
        self._last_expiry = time.time() + self._production.retention_s
        await self._savers.deposit(statements[::10], "old")  # duplicates, which the audit must not find
        await self._loans_settled()
        return f"All members were replaced, while {len(loans):,} waiting loans were approved and finished."

    async def _downgrade(self) -> str:
        production, loans, keys = self._production, self._cohorts.rollback_loans, self._cohorts.statements["new"]
        await self._savers.apply_for_loans(loans)
        self._loans["waiting"] += len(loans)
        await self._loans_settled()
        await production.command("workflows --check", code="original", tree=production.previous_release)
        await self._deploy("original", tree=production.previous_release)
        await self._savers.deposit(keys, "new")  # duplicates, which the audit must not find
        await self._approve(loans)
        await self._loans_settled()
        return f"{PREVIOUS} finished {len(loans):,} loans of the checkout, and got {len(keys):,} duplicate deposits."

    async def _upgrade_again(self) -> str:
        statements = self._cohorts.statements
        await self._deploy("original")
        await self._assert_nothing_was_due(statement_count=len(statements["old"]) + len(statements["new"]))
        return "All members were replaced again."

    async def _edit(self) -> str:
        old, new = self._cohorts.old_loans, self._cohorts.new_loans
        checked = await self._check("edited", blocked=0)
        await asyncio.gather(self._deploy("edited"), self._approve(old.edit[::2]))
        await self._savers.apply_for_loans(chain(*new))
        self._loans["waiting"] += sum(map(len, new))
        await asyncio.gather(self._approve(old.edit[1::2]), self._approve(new.edit))
        await self._loans_settled()
        return f"{checked} Then {len(old.edit):,} old loans and {len(new.edit):,} with the patch finished."

    async def _faulty_deployment(self) -> str:
        old, new = self._cohorts.old_loans, self._cohorts.new_loans
        checked = await self._check("faulty", blocked=len(old.fault) + len(old.failover) + len(old.never))
        await self._deploy("faulty")
        await asyncio.gather(self._approve(old.fault, "blocked"), self._approve(new.fault, "failed"))
        await self._loans_settled()
        return f"{checked} Of those that then woke, {len(old.fault):,} blocked and {len(new.fault):,} failed."

    async def _rollback(self) -> str:
        blocked, failed = self._loans.pop("blocked"), self._loans.pop("failed")
        await self._deploy("edited")
        await self._production.command("workflows saver.loan --state failed --retry --yes", code="edited")
        self._loans["done"] += blocked + failed
        await self._loans_settled()
        return f"{blocked:,} blocked loans finished automatically, and {failed:,} failed ones after one command."

    async def _midnight(self) -> str:
        due = len(self._cohorts.interest)
        late_s = time.time() - self._production.midnight
        self._report.events[-1].began -= late_s  # it does not wait for other events
        await self._settled(Saver.interest, {"done": due})
        overlap = " This overlapped with earlier events, so its duration is an upper bound." if late_s > 1 else ""
        return f"{due:,} runs of {PREVIOUS} were due at one instant, and all finished.{overlap}"

    async def _failover(self) -> str:
        production, old, new = self._production, self._cohorts.old_loans.failover, self._cohorts.new_loans.failover
        primary = await asyncio.to_thread(self._stored.primary_port)
        await self._approve(old[::2])  # the last of these are still running at the crash
        failover = BANK_FAILOVERS[production.store].hurt(production, self._draw)
        await asyncio.gather(failover, self._approve(old[1::2]), self._approve(new))
        assert await asyncio.to_thread(self._stored.primary_port) != primary, "no replica was promoted"
        await production.answers()
        await self._loans_settled()
        return f"The primary was killed while {len(old) + len(new):,} loans were being approved. All finished."

    async def _staging(self) -> str:
        detail = await STAGING_COPY.hurt(self._production, self._draw)
        return f"A member on a copy took play money for every account: {detail}."

    async def _schema_change(self) -> str:
        production, savers = self._production, self._cohorts.booking
        await self._check_data("converting", outdated=len(self._cohorts.everyone))
        async with self._booking(savers["deployment"]) as while_deploying:
            await self._deploy("converting")
        old = await asyncio.to_thread(unconverted_savers, self._stored)
        await self._check_data("converting", outdated=len(old))

        async with self._booking(savers["migration"]) as while_migrating:
            result = json.loads(await production.command("migrate --yes --json", code="converting"))
        untouched = old - set(map(str, while_migrating))  # a booking also converts its saver
        assert len(untouched) <= result["writes"] <= len(old), result
        assert result["obsolete_upgrades"] == {BOOKINGS: 2}, result

        await self._check_data("converted", outdated=0)
        async with self._booking(savers["migration"]) as afterwards:
            await self._deploy("converted")
        bookings = len(while_deploying) + len(while_migrating) + len(afterwards)
        return (
            f"The migration converted {result['writes']:,} savers, and their upgrade function was then dropped. "
            f"Savers made {bookings:,} bookings, {len(while_migrating):,} of them while the command ran."
        )

    async def _repair(self) -> str:
        number = self._cohorts.repaired
        await self._savers.book(number, "mistake")
        self._audit.expect_booking(number, "correction")
        async with _repeating(partial(self._savers.booking_count, number)):  # so that the saver stays active
            stale = await self._corrected_line(number)
            await self._book(number, "after the get")
            await self._put(stale, "skipped")
            line = await self._corrected_line(number)
            await self._put(line, "changed")
            await self._put(line, "unchanged")
            await self._book(number, "after the put")
        return "A stale line was skipped. A fresh line corrected an active saver, and changed nothing a second time."

    async def _expiry(self) -> str:
        old, new, live = self._cohorts.statements.values()
        await _sleep_until(self._last_expiry)
        await self._savers.store_expiring_data(live, "live")
        await _sleep_until(self._last_expiry + self._production.retention_s / BUCKETS_PER_RETENTION)

        async def remaining() -> tuple[int, object]:
            violations = await asyncio.to_thread(self._audit.expiry_violations, self._stored)
            return len(violations), violations[:3]

        await _until_none(remaining)
        return (
            f"Of runs, keys and messages, {len(old):,} each from {PREVIOUS} and {len(new):,} newer ones left the "
            f"database after a retention of {self._production.retention_s:.0f} s. {len(live):,} live ones remain."
        )

    async def _assert_nothing_was_due(self, *, statement_count: int) -> None:
        """The later events prove nothing about old data unless the previous release has left it to the checkout."""
        cohorts, stored = self._cohorts, self._stored
        assert await self._count(Saver.interest, "waiting") == len(cohorts.interest), TOO_SLOW
        assert await self._count(Saver.statement, "done") == statement_count, TOO_SLOW
        assert await asyncio.to_thread(stored.message_count, "notices") == statement_count, TOO_SLOW
        keys = await asyncio.to_thread(stored.key_counts, "saver")
        assert all(str(number) in keys for number in cohorts.statements["old"]), TOO_SLOW

    async def _check_data(self, code: str, *, outdated: int) -> None:
        """The check must find no problem, count the outdated values exactly, and convert none of them."""
        result = json.loads(await self._production.command("migrate --check --json", code=code))
        assert result["outdated"] == ({BOOKINGS: outdated} if outdated else {}), result
        assert len(await asyncio.to_thread(unconverted_savers, self._stored)) == outdated

    @asynccontextmanager
    async def _booking(self, numbers: range) -> AsyncIterator[list[int]]:
        """Make bookings for random savers during the block. Yield a growing list with the saver of each."""
        booked: list[int] = []

        async def book() -> None:
            number = self._draw.choice(numbers)
            await self._book(number, f"booking {len(booked)}")
            booked.append(number)

        async with _repeating(book):
            yield booked

    async def _book(self, number: int, reason: str) -> None:
        await self._savers.book(number, reason)
        self._audit.expect_booking(number, reason)

    async def _corrected_line(self, number: int) -> str:
        line = await self._production.command(f"state get saver/{number}", code="converted")
        assert line.count('"mistake"') == 1, line
        return line.replace('"mistake"', '"correction"')

    async def _put(self, line: str, outcome: str) -> None:
        status = 1 if outcome == "skipped" else 0
        output = await self._production.command(
            "state put - --json", code="converted", stdin=line, expected_status=status
        )
        counts = {name: json.loads(output)[name] for name in ("changed", "unchanged", "skipped")}
        assert Counter(counts) == Counter([outcome]), output

    async def _check(self, code: str, *, blocked: int) -> str:
        output = await self._production.command(CHECK, code=code, expected_status=1 if blocked else 0)
        result = json.loads(output)
        assert (result["checked"], result["failed"]) == (self._loans["waiting"], blocked), output[:1000]
        return f"The deployment check predicted that {blocked:,} of {self._loans['waiting']:,} loans would block."

    async def _approve(self, numbers: range, expected_state: str = "done") -> None:
        await self._savers.approve_loans(numbers)
        self._loans.update({"waiting": -len(numbers), expected_state: len(numbers)})

    async def _loans_settled(self) -> None:
        await self._settled(Saver.loan, self._loans)

    async def _settled(self, workflow, expected: dict[str, int]) -> None:
        async def remaining() -> tuple[int, object]:
            found = {state: await self._count(workflow, state) for state in expected}
            return sum(abs(found[state] - expected[state]) for state in expected), f"{found} instead of {expected}"

        await _until_none(remaining)

    async def _count(self, workflow, state: str) -> int:
        return await self._production.client.runs(workflow, state=state).count()


@asynccontextmanager
async def _repeating(request: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Send one request after another during the block. The last is not cancelled, so its outcome is known."""
    ended = asyncio.Event()

    async def repeat() -> None:
        while not ended.is_set():
            await request()
            await asyncio.sleep(REQUEST_INTERVAL_S)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        ended.set()
        await task


async def _sleep_until(timestamp: float) -> None:
    await asyncio.sleep(timestamp - time.time())


async def _until_none(remaining: Callable[[], Awaitable[tuple[int, object]]]) -> None:
    """Poll a count of remaining work, with its description, for as long as it keeps falling."""
    fewest, deadline = math.inf, math.inf
    while True:
        count, description = await remaining()
        if not count:
            return
        if count < fewest:
            fewest, deadline = count, now() + SETTLED_S
        assert now() < deadline, f"no progress for {SETTLED_S:.0f} s, with {count:,} left: {description}"
        await asyncio.sleep(1)
