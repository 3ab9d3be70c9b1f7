"""Jobs that released versions have stored, or run in the same cluster."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import AsyncExitStack
from datetime import timedelta
from functools import partial

import pytest

from dbgrains import FeatureUnavailableError, Grain, GrainError, State
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.jobs.job_member import Parcel, parcels
from tests.multiprocess.jobs.stored_jobs import STATUSES, Sale, sales
from tests.released.packages import environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


MODULE = "tests.multiprocess.jobs.job_member"


class Approval(Grain):
    granted = State(bool, default=False)

    async def start(self) -> None:
        await self.outbox.call(self.run)

    async def run(self) -> None:
        await self.granted.save(await self.outbox.wait("decision", bool, timeout=timedelta(days=1)))

    async def grant(self) -> None:
        await self.outbox.signal("decision", True)

    async def is_granted(self) -> bool:
        return self.granted.value


async def test_jobs_of_0_3_0_continue(tmp_path, store):
    async with AsyncExitStack() as stack:
        url = (await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))).url
        postgres = stack.enter_context(PostgresServer()).dsn if store == "postgres" else ""
        released = environment_of(unpack("0.3.0", tmp_path))
        module = "tests.multiprocess.jobs.stored_jobs"
        async with await MemberProcess.start(module, url, postgres, environment=released, ready_timeout_s=90) as old:
            old.kill()
        cluster = await stack.enter_async_context(sales(url, postgres))
        await until(lambda: len(cluster.members) == 1, timeout=60)

        async def reminders(*options):
            command = [sys.executable, "-m", "dbgrains", "reminders", "--redis", url, "--cluster", "sales", *options]
            return await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=90)

        async def shipped(name):
            events = await cluster.grain(Sale, name).events()
            return "shipped by new" in events and events

        await cluster.grain(Sale, "waiting").approve()
        output = await reminders("--retry-failed")

        assert "Retrying 1 reminder.\nSkipped 1 job whose on_failure" in output
        for name in STATUSES.keys() - {"refunded"}:
            packed = ["packed by old"] if name == "running" else []
            assert await until(partial(shipped, name), timeout=90) == ["charged by old", *packed, "shipped by new"]
        assert await cluster.grain(Sale, "refunded").events() == ["charged by old", "refunded by old"]

        [refunded] = [one for one in await cluster.reminders.store.of_grain("sale/refunded") if one.read()[1].failed]
        await reminders("--retry", f"sale/refunded {refunded.name}")
        await until(partial(shipped, "refunded"), timeout=90)


class Booking(Grain):
    history = State(list[str], default_factory=list)

    async def book(self) -> None:
        await self.outbox.step("charge", self._record, "charged")
        await self.outbox.wait("confirmed", timeout=timedelta(days=1))
        await self.outbox.step("reserve", self._reserve)

    async def confirm(self) -> None:
        await self.outbox.signal("confirmed")

    async def events(self) -> list[str]:
        return self.history.value

    async def _reserve(self):
        await self._record("tried")
        raise ConnectionError

    async def _record(self, event):
        await self.history.save([*self.history.value, event])


async def test_job_in_0_3_0_queue_keeps_journal_and_attempts(tmp_path, monkeypatch):
    monkeypatch.setattr("dbgrains.reminders.job_steps.cleanup.DELAY_US", 1_000_000)
    released = environment_of(unpack("0.3.0", tmp_path))
    async with AsyncExitStack() as stack:
        url = (await stack.enter_async_context(EmbeddedRedis())).url
        old = await MemberProcess.start(MODULE, "serve", url, environment=released, ready_timeout_s=60)
        await stack.enter_async_context(old)
        new = await stack.enter_async_context(parcels(url, [Parcel, Booking]))
        await until(lambda: len(new.members) == 2, timeout=30)

        async def book(name):
            async def has_status(status):
                return await new.outbox.status(job) == status

            async def cleanup_has_run():
                entries = [one.read() for one in await new.reminders.store.of_grain(f"booking/{name}")]
                return all(plan.call or progress.done for plan, progress in entries)

            booking = new.grain(Booking, name)
            job = await new.outbox.options(attempts=2).call(booking.book)
            await until(partial(has_status, "waiting"), timeout=30)
            await until(cleanup_has_run, timeout=30)
            await booking.confirm()
            await until(partial(has_status, "failed"), timeout=30)
            return await booking.events()

        histories = await asyncio.gather(*(book(str(number)) for number in range(16)))  # in queues of both members

    assert histories == [["charged", "tried", "tried"]] * 16


async def test_job_and_its_journal_of_0_2_0_resume(tmp_path):
    old = os.environ | environment_of(unpack("0.2.0", tmp_path))
    async with EmbeddedRedis() as redis:
        command = [sys.executable, "-m", MODULE, "store", redis.url]
        await asyncio.to_thread(subprocess.run, command, env=old, timeout=90, check=True)

        async with parcels(redis.url) as cluster:
            results = await until(cluster.grain(Parcel, "1").results, timeout=60)

    assert results == ["charged by old", "shipped by new"]


async def test_new_features_wait_until_0_2_0_leaves(tmp_path):
    released = environment_of(unpack("0.2.0", tmp_path))
    async with AsyncExitStack() as stack:
        url = (await stack.enter_async_context(EmbeddedRedis())).url
        old = await MemberProcess.start(MODULE, "serve", url, environment=released, ready_timeout_s=60)
        await stack.enter_async_context(old)
        new = await stack.enter_async_context(parcels(url, [Parcel, Approval]))
        await until(lambda: len(new.members) == 2, timeout=30)
        approvals = [new.grain(Approval, str(number)) for number in range(8)]  # in queues of both members

        async def progress():
            entries = [await new.reminders.store.of_grain(f"approval/{number}") for number in range(8)]
            return [entry.read()[1] for [entry] in entries]

        async def all_were_tried():
            return all("older release" in one.error for one in await progress())

        for approval in approvals:
            await approval.start()
        with pytest.raises(FeatureUnavailableError):
            await new.outbox.options(key="a").call(approvals[0].run)
        with pytest.raises(GrainError, match="older release") as raised:
            await approvals[0].grant()
        await until(all_were_tried, timeout=60)
        assert raised.value.retryable
        assert [one.failures for one in await progress()] == [0] * 8

        await old.terminate()
        await until(lambda: len(new.members) == 1, timeout=30)
        for approval in approvals:
            await approval.grant()
        for approval in approvals:
            await until(approval.is_granted, timeout=90)
