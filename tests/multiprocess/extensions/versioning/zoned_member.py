"""A member with zoned datetimes in state, keyed calls, runs and messages. It runs on the previous release too."""

import sys
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from pydantic import BaseModel

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, readonly, run, workflow
from dbgrains.testing.member_process import announce, parent_gone


class Visit(BaseModel):
    at: datetime


@dataclass
class Moved:
    at: datetime


class Diary(Grain, transactional=True):
    visits = State(list[Visit], default=[])
    notes = State(dict[str, Any], default={})

    async def book(self, at: datetime, note: dict[str, Any]) -> int:
        self.visits.value.append(Visit(at=at))
        self.notes.value = note
        return len(self.visits.value)

    async def book_with(self, other: "Diary", at: datetime) -> int:
        """Arguments with a reference are compared by their bytes."""
        return await self.book(at, self.notes.value)

    @readonly
    async def times(self) -> list[datetime]:
        return [visit.at for visit in self.visits.value]

    @readonly
    async def note(self) -> dict[str, Any]:
        return self.notes.value

    async def on_receive(self, message: Visit | Moved | datetime) -> str:
        return getattr(message, "at", message).isoformat()


def label(at: datetime) -> str:
    return at.isoformat()


class Trip(Grain):
    @workflow
    async def plan(self, diary: Diary, at: datetime) -> list[str]:
        labels = [await workflow.step("label", label, at)]
        await diary.book(at, {"at": at})
        await diary.book_with(diary, at)
        child = await self.meet.start(at)
        for _ in range(2):  # a replay is blocked if the digest of a repeated step differs
            await child.signal("time", at)
        labels.append(await child.result())
        for _ in range(3):
            await workflow.wait("go")
            await diary.book(at, {})
        return labels

    @workflow
    async def meet(self, at: datetime) -> str:
        times = [await workflow.wait("time", datetime) for _ in range(2)]
        return label(at) if {one.timestamp() for one in times} == {at.timestamp()} else ""


def diaries(redis: str, **options: Any) -> Cluster:
    config = ClusterConfig(request_timeout_s=60, lease=LeaseConfig(ttl_s=10.0, margin_s=3.0, quarantine_s=10.0))
    return Cluster("diaries", redis=redis, config=config, messages=[Visit, Moved], **options)


async def serve(cluster: Cluster) -> None:
    announce(member_id=cluster.system.id)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(diaries(sys.argv[1], kinds=[Diary.kind(keep_keys=3600), Trip]), until=serve))
