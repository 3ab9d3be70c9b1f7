"""Row security shows all invoices to a session without a tenant. A report follows each tenant's call."""

import asyncio

from dbgrains import Cluster, Grain
from tests.released.programs._django import django_on_postgres, query

SCHEMA = """
CREATE TABLE invoice (tenant text);
INSERT INTO invoice VALUES ('north'), ('south'), ('south');
ALTER TABLE invoice ENABLE ROW LEVEL SECURITY;
CREATE POLICY visible ON invoice USING ((tenant = current_setting('app.tenant', true)) IS NOT FALSE);
CREATE FUNCTION enter() RETURNS void AS 'SET app.tenant = north' LANGUAGE sql
"""
sessions = set()


class Billing(Grain):
    async def count(self, enter_tenant: str = "") -> int:
        if enter_tenant:
            await query(enter_tenant)
            sessions.add(await query("SELECT pg_backend_pid()"))
        return await query("SELECT count(*) FROM invoice")


async def main():
    async with Cluster("shop", kinds=[Billing]) as cluster:
        billing = cluster.grain(Billing, "one", timeout=45)
        for sql in ("SET app.tenant = north", "SELECT set_config('app.tenant', 'north', false)", "SELECT enter()"):
            print("tenant and report:", sorted({(await billing.count(sql), await billing.count()) for _ in range(5)}))
    print("connections of tenants:", len(sessions))


with django_on_postgres(SCHEMA):
    asyncio.run(main())
