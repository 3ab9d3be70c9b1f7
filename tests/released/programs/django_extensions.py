"""Turns in a loop call a function of a PostgreSQL extension."""

import asyncio

from dbgrains import Cluster, Grain
from tests.released.programs._django import django_on_postgres, query

TURNS = 8
EXTENSIONS = ("uuid-ossp", "fuzzystrmatch", "citext", "pg_trgm", "pgcrypto")
CALLS = (
    "uuid_generate_v4()",
    '"public"."uuid_generate_v4"()',
    "levenshtein('tea', 'pot')",
    "translate('tea', 'e', 'a')",
    "public.pgp_sym_encrypt('tea', 'pot')",
    "set_limit(0.5)",
)


class Shop(Grain):
    async def run(self, call: str) -> int:
        return await query(f"SELECT pg_backend_pid(), {call}")


async def main():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        for call in CALLS:
            sessions = {await cluster.grain(Shop, "one", timeout=45).run(call) for _ in range(TURNS)}
            print(f"{call}:", "reused" if len(sessions) < TURNS else "reconnected")


with django_on_postgres("; ".join(f'CREATE EXTENSION "{name}"' for name in EXTENSIONS)):
    asyncio.run(main())
