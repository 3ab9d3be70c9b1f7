"""The sampler, on real processes and databases."""

import asyncio

import pytest

from dbgrains.testing.postgres_server import binaries
from tests.long.chaos.bank_deployment import a_bank
from tests.long.chaos.rehearsal.sampler import sampling
from tests.support.waiting import until

needs_postgres = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")


@pytest.mark.timeout(180)
@pytest.mark.parametrize("store", ["Redis", pytest.param("PostgreSQL", marks=needs_postgres)])
async def test_sampling_survives_crashes(store):
    async with a_bank(store, lease="default", seed=1) as deployment, sampling(deployment) as samples:
        await deployment.stop_calling()
        crashed, *survivors = deployment.members
        deployment.members[crashed].kill()
        await asyncio.to_thread(deployment.servers.start_lagging)
        await asyncio.to_thread(deployment.servers.promote_lagging)
        before = len(samples)
        await until(lambda: any(sample.database for sample in samples[before + 1 :]))

    assert samples[0].members[crashed] > 10e6
    assert list(samples[-1].members) == survivors
