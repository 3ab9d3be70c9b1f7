"""Many turns run a statement that leaves no state, and then wait for each other."""

import asyncio
from contextlib import suppress

from asgiref.sync import sync_to_async
from django.db import IntegrityError, connection

from dbgrains import Cluster, Grain
from tests.released.programs._django import POOL_SIZE, django_on_postgres

TURNS = 4 * POOL_SIZE
STATEMENTS = {
    "built-in function": "SELECT id, to_timestamp(id) FROM reading",
    "comment": "SELECT id FROM reading /* from latest() */",
    "caught error": "INSERT INTO reading VALUES (1)",
}
barrier = asyncio.Barrier(TURNS)


@sync_to_async
def execute(sql):
    with suppress(IntegrityError), connection.cursor() as cursor:
        cursor.execute(sql)


async def has_one_connection_each():
    """PostgreSQL lists a closed connection until its process has exited."""
    for _ in range(20):
        if count_connections() < TURNS:
            return False
        await asyncio.sleep(0.05)
    return True


class Sensor(Grain):
    async def explain(self, name: str) -> None:
        await execute(STATEMENTS[name])
        if await barrier.wait() == 0:
            print(f"{name}:", "one connection each" if await has_one_connection_each() else "shared connections")
        await barrier.wait()


async def main():
    async with Cluster("site", kinds=[Sensor]) as cluster:
        for name in STATEMENTS:
            await asyncio.gather(*(cluster.grain(Sensor, str(n), timeout=45).explain(name) for n in range(TURNS)))


with django_on_postgres("CREATE TABLE reading (id int UNIQUE); INSERT INTO reading VALUES (1)") as count_connections:
    asyncio.run(main())
