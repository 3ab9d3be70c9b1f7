"""Functions leave state that a reset does not clear: those of two extensions, and one with an extension's name."""

import asyncio

from dbgrains import Cluster, Grain
from tests.released.programs._django import django_on_postgres, query

SCHEMA = """
CREATE EXTENSION dblink; CREATE EXTENSION isn; CREATE EXTENSION fuzzystrmatch;
CREATE FUNCTION levenshtein(int) RETURNS void AS 'SET app.tenant = north' LANGUAGE sql
"""
CALLS = ("dblink_get_connections()", "isn_weak(true)", "levenshtein(1)", "public.levenshtein(1)")


class Shop(Grain):
    async def run(self, call: str) -> int:
        return await query(f"SELECT pg_backend_pid(), {call}")


async def main():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        for call in CALLS:
            sessions = {await cluster.grain(Shop, "one", timeout=45).run(call) for _ in range(4)}
            print(f"{call}: {len(sessions)} connections for 4 turns")


with django_on_postgres(SCHEMA):
    asyncio.run(main())
