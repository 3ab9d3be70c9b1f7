"""The rehearsal's events. Each asserts that it has happened, and returns a description for the report."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import chain
from random import Random

from dbgrains.state.receipts.stored_keys import BUCKETS_PER_RETENTION
from tests.long.chaos.drawn_faults import BANK_FAILOVERS
from tests.long.chaos.faults_of_copies import STAGING_COPY
from tests.long.chaos.member import now
from tests.long.chaos.proof import SETTLED_S
from tests.long.chaos.rehearsal.audit import SavingsAudit
from tests.long.chaos.rehearsal.production import Production
from tests.long.chaos.rehearsal.report import Event, Rehearsal
from tests.long.chaos.rehearsal.savers import Cohorts, Savers
from tests.long.chaos.rehearsal.savings import Saver
from tests.long.chaos.rehearsal.stored import stored_in
from tests.released.packages import PREVIOUS
from tests.support.progress import say

CHECK = "workflows --check saver.loan --json"
TOO_SLOW = "stored data was due or gone before the upgrade had ended. On a busy machine, raise --slowdown"


class Year:
    """Takes a filled `Production` through the events, and records them and their violations in `report`."""

    def __init__(self, production: Production, cohorts: Cohorts, draw: Random, report: Rehearsal) -> None:
        self._production, self._cohorts, self._draw, self._report = production, cohorts, draw, report
        self._savers = Savers(production.client, concurrency=8)
        self._stored = stored_in(production.servers, production.name)
        self._audit = SavingsAudit(cohorts)
        self._loans = Counter(waiting=sum(map(len, cohorts.old_loans)))
        """The number of loans that must reach each state."""
        self._last_expiry = math.inf
        """The timestamp by which all data that is to expire has done so."""

    async def run(self) -> None:
        await self._event(f"Upgrade from {PREVIOUS}", self._upgrade)
        await self._event("Edited workflow", self._edit)
        await self._event("Faulty deployment", self._faulty_deployment)
        await self._event("Rollback", self._rollback)
        await _sleep_until(self._production.midnight)
        await self._event("Midnight backlog", self._midnight)
        await self._event("Database failover", self._failover, may_fail_calls=True)
        await self._event("Staging copy", self._staging)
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
        failed = [call.outcome for call in production.calls() if call.ended > since and not call.ok]
        if self._savers.errors:
            event.checked += f" {len(self._savers.errors):,} requests of savers were retried; the plots omit savers."
        failed, self._savers.errors = failed + self._savers.errors, []
        if not may_fail_calls:
            self._report.violations += [f"{name}: {count} × {error}" for error, count in Counter(failed).items()]
        say(f"  {name}: {event.ended - event.began:.0f} s, {len(failed)} failed calls. {event.checked}")
        assert all(member.exit_code is None for member in production.members.values()), production.members

    async def _upgrade(self) -> str:
        cohorts, stored = self._cohorts, self._stored
        loans, statements = cohorts.old_loans.upgrade, cohorts.statements["old"]
        await asyncio.gather(self._production.deploy("original"), self._approve(loans))

        # The later events prove nothing about old data unless the previous release has left it to the checkout.
        assert await self._count(Saver.interest, "waiting") == len(cohorts.interest), TOO_SLOW
        assert await self._count(Saver.statement, "done") == len(statements), TOO_SLOW
        assert await asyncio.to_thread(stored.message_count, "notices") == len(statements), TOO_SLOW
        keys = await asyncio.to_thread(stored.key_counts, "saver")
        assert all(str(number) in keys for number in statements), TOO_SLOW

        await self._savers.store_expiring_data(cohorts.statements["new"], "new")
        self._last_expiry = time.time() + self._production.retention_s
        await self._savers.deposit(statements[::10], "old")  # duplicates, which the audit must not find
        await self._loans_settled()
        return f"All members were replaced, while {len(loans):,} waiting loans were approved and finished."

    async def _edit(self) -> str:
        old, new = self._cohorts.old_loans, self._cohorts.new_loans
        checked = await self._check("edited", blocked=0)
        await asyncio.gather(self._production.deploy("edited"), self._approve(old.edit[::2]))
        await self._savers.apply_for_loans(chain(*new))
        self._loans["waiting"] += sum(map(len, new))
        await asyncio.gather(self._approve(old.edit[1::2]), self._approve(new.edit))
        await self._loans_settled()
        return f"{checked} Then {len(old.edit):,} old loans and {len(new.edit):,} with the patch finished."

    async def _faulty_deployment(self) -> str:
        old, new = self._cohorts.old_loans, self._cohorts.new_loans
        checked = await self._check("faulty", blocked=len(old.fault) + len(old.failover) + len(old.never))
        await self._production.deploy("faulty")
        await asyncio.gather(self._approve(old.fault, "blocked"), self._approve(new.fault, "failed"))
        await self._loans_settled()
        return f"{checked} Of those that then woke, {len(old.fault):,} blocked and {len(new.fault):,} failed."

    async def _rollback(self) -> str:
        blocked, failed = self._loans.pop("blocked"), self._loans.pop("failed")
        await self._production.deploy("edited")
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
