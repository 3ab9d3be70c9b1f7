"""The audit of ownership records, with real activations."""

import asyncio

from dbgrains import Grain
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.lookups.db.audit import AUDIT_PERIOD_S
from dbgrains.testing import virtual_clock
from dbgrains.testing.cluster_fixture import cluster_of


class Guest(Grain):
    async def leave(self) -> None:
        self.context.deactivate()


def test_release_in_flight_is_no_lost_record(monkeypatch, caplog):
    release, released = MemoryIdentityStorage.release, []

    async def reply_late(*arguments):
        released.append(await release(*arguments))
        if len(released) == 1:
            await asyncio.sleep(AUDIT_PERIOD_S)
        return released[-1]

    async def main():
        async with cluster_of(1, kinds=[Guest]) as fixture:
            await fixture.members[0].grain(Guest, "ada").leave()
            await asyncio.sleep(AUDIT_PERIOD_S)

    monkeypatch.setattr(MemoryIdentityStorage, "release", reply_late)
    virtual_clock.run(main())

    assert released[0] == 1
    assert "record is missing" not in caplog.text
