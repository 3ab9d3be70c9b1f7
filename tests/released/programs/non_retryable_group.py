"""A job whose `TaskGroup` raises only a `NonRetryableError`, and one whose group also has another error."""

import asyncio
from collections import Counter

from dbgrains import Cluster, Grain, GrainError, NonRetryableError

attempts: Counter[str] = Counter()


async def send(guest: str) -> None:
    raise NonRetryableError(guest) if guest == "invalid" else ConnectionError(guest)


class Party(Grain):
    async def invite(self, guests: str) -> None:
        attempts[guests] += 1
        async with asyncio.TaskGroup() as group:
            for guest in guests.split():
                group.create_task(send(guest))


async def main() -> None:
    async with Cluster("site", kinds=[Party]) as cluster:
        party = cluster.grain(Party, "may")
        for guests in ("invalid", "invalid unreachable"):
            job = await cluster.outbox.options(attempts=3).call(party.invite, guests)
            await cluster.pass_time(3600)
            print(guests, attempts[guests], await cluster.outbox.status(job))
        try:
            await party.invite("invalid")
        except GrainError as error:
            print(error.code, error.type_name)


asyncio.run(main())
