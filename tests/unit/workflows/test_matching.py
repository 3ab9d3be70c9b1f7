"""A replay recognizes its steps, and a retried start its run, after their arguments have gained a field."""

import asyncio
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import Field, create_model

from dbgrains import Grain, workflow
from dbgrains.state.encoding.renamed_fields import renamed_fields
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.waiting import until
from dbgrains.workflows.records import Record
from tests.unit.workflows.shop import code_of, effects, reaches

pytestmark = pytest.mark.slow


def release(**fields):
    parcel_class = create_model("Parcel", grams=(int, ...), **fields)
    tour_class = create_model("Tour", stops=(int, ...), id=(UUID, Field(default_factory=uuid4)), **fields)

    class Depot(Grain):
        async def weigh(self, parcel: parcel_class) -> int:
            effects.append(parcel.grams)
            return parcel.grams

        @workflow
        async def load(self, parcel: parcel_class) -> int:
            return parcel.grams

        @workflow
        async def drive(self, tour: tour_class) -> list[int]:
            parcels = [parcel_class(grams=grams) for grams in range(tour.stops)]
            weighed = await asyncio.gather(*map(self.weigh, parcels))
            loaded = [await self.load(parcel) for parcel in parcels]
            effects.append("loaded")
            await workflow.wait("go")
            return weighed + loaded

    return Depot, tour_class


async def test_run_survives_new_field():
    (old, old_tour), (new, new_tour) = release(), release(note=(str, ""))
    async with cluster_of(1, kinds=[old]) as site:
        await site.members[0].grain(old, "a").drive.options(key="monday").start(old_tour(stops=2))
        await until(lambda: "loaded" in effects)
        await site.leave(site.members[0])
        drive = (await site.add_member([new])).grain(new, "a").drive.options(key="monday")

        run = await drive.start(new_tour(stops=2))
        await run.signal("go")

        await reaches(run, "done")
        assert (await run.result(), effects.count(1)) == ([0, 1, 0, 1], 1)
        assert await code_of(drive.start(new_tour(stops=2, note=""))) == "run_key_reused"


def test_stable_digest_is_not_taken_for_rename():
    older = msgspec.defstruct("Record", [("seed", str, ""), ("parent", str, "")])
    stored = msgspec.msgpack.encode(Record(seed="1", stable_digest=b"digest"))

    assert renamed_fields(stored, msgspec.msgpack.decode(stored, type=older)) is None
