"""Zoned datetimes through an upgrade and a rollback, also those that 0.10.0 has stored with only their offsets."""

from datetime import UTC, datetime, timezone
from functools import partial
from zoneinfo import ZoneInfo

import pytest

from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.extensions.versioning.zoned_member import Diary, Moved, Trip, Visit, diaries
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.gate, pytest.mark.timeout(600)]

MODULE = "tests.multiprocess.extensions.versioning.zoned_member"

TIMES = {
    "repeated": datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    "no-offset": datetime(2027, 1, 4, 9, 0, 0, 5, tzinfo=ZoneInfo("Europe/London")),
}


async def book(client, name, at, *, has_only_offsets=False):
    """Three keyed calls. The arguments of the last one are too large to be decoded for their digest."""
    noted = at
    if has_only_offsets:  # the bytes that a client of 0.10.0 has sent
        at, noted = at.replace(tzinfo=timezone(at.utcoffset())), at.astimezone(UTC)
    diary = partial(client.grain, Diary, name)
    return [
        await diary(idempotency_key="small").book(at, {"at": noted}),
        await diary(idempotency_key="reference").book_with(diary(), at),
        await diary(idempotency_key="large").book(at, {"at": noted, "text": "a" * 70_000}),
    ]


@pytest.mark.parametrize("releases", [("old", "new", "old"), ("new", "old", "new")], ids="-".join)
async def test_keys_and_sleeping_runs_match_on_both_releases(tmp_path, redis_url, releases):
    environments = {"old": environment_of(unpack(PREVIOUS, tmp_path)), "new": None}
    for stage, release in enumerate(releases):
        member = await MemberProcess.start(MODULE, redis_url, environment=environments[release], ready_timeout_s=90)
        async with member, diaries(redis_url, client=True) as client:
            for name, at in TIMES.items():
                assert await book(client, f"{name} new client", at) == [1, 2, 3]
                assert await book(client, name, at, has_only_offsets=release == "old") == [1, 2, 3]
                diary = client.grain(Diary, name)
                times = await diary.times()
                assert [one.isoformat() for one in times] == [at.isoformat()] * 3
                assert (times[0].tzinfo is at.tzinfo) == (releases[0] == "new")
                assert (await diary.note())["at"].timestamp() == at.timestamp()
                for message in (at, Moved(at), Visit(at=at)):
                    assert await client.request(name, "diary", message) == at.isoformat()

                travels = client.grain(Diary, f"{name} travels")
                run = await client.grain(Trip, name).plan.options(key="once").start(travels, at)
                await until(partial(has_visits, travels, 2 + stage), timeout=90)
                await run.signal("go", key=str(stage))
                await until(partial(has_visits, travels, 3 + stage), timeout=90)  # it has replayed its steps
                if stage == 2:
                    assert await run.result() == [at.isoformat()] * 2
                    assert len(await travels.times()) == 5


async def has_visits(diary, count):
    return len(await diary.times()) >= count
