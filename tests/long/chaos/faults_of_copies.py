"""Faults in which an older copy of the bank's data comes into use: as the new primary, or for staging.

Each leaves the bank as it found it, so any scenario can repeat them. The bank's audit finds the damage.
"""

import asyncio
import random
from contextlib import ExitStack

from tests.long.chaos.bank import PLAY_MONEY, Customers
from tests.long.chaos.bank_deployment import BankDeployment
from tests.long.chaos.drawn_faults import Fault


async def _lagging_replica_promoted(deployment: BankDeployment, draw: random.Random) -> str:
    seconds = draw.uniform(2, 5)
    async with deployment.customers.repeating_requests():
        await asyncio.to_thread(deployment.servers.start_lagging)
        await deployment.quiet(seconds)
        await asyncio.to_thread(deployment.servers.promote_lagging)
        await deployment.quiet(
            deployment.lease.ttl_s
        )  # by then, a member has seen the new primary or has stopped serving
    return f"the acknowledged writes of {seconds:.1f} s are lost"


async def _staging_started(deployment: BankDeployment, draw: random.Random) -> str:
    stack = ExitStack()
    try:
        url = await asyncio.to_thread(stack.enter_context, deployment.servers.copy())
        async with deployment.staging(url) as client:
            testers = Customers(client, draw, pause_s=0)
            await testers.deposit_play_money()
            copied = sum(entry.cents < PLAY_MONEY for entry in await testers.entries())
    finally:
        await asyncio.to_thread(stack.close)
    assert copied, "staging has none of production's entries"
    return f"it has {copied:,} of production's entries"


LAGGING_REPLICA = Fault("a lagging replica is promoted", _lagging_replica_promoted, is_of_database=True)
STAGING_COPY = Fault("staging runs on a copy of the database", _staging_started, is_of_database=True)
