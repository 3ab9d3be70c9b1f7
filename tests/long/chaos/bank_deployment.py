"""The bank on three member processes, with a replicated database. The members run this module.

No fault excuses a violation: after the only one that loses acknowledged writes, the customers repeat their requests.
Only the vouchers of those seconds leave the audit.
"""

import argparse
import asyncio
import random
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from dbgrains import Cluster, ClusterConfig, RemoteConfig
from dbgrains.testing.member_process import MemberProcess
from tests.long.chaos import bank
from tests.long.chaos.bank_databases import BankPostgres, BankRedis
from tests.long.chaos.deployment import NODES, STARTING_S, Deployment, lease_named
from tests.long.chaos.judge import Call
from tests.long.chaos.member import POSTGRES_ALONE, WITH_THE_LOOKUP, parser, serve
from tests.support import wallets

PAUSE_S = 1.0
"""The mean time between the requests of one customer."""

DATABASES = {"Redis": (BankRedis, WITH_THE_LOOKUP), "PostgreSQL": (BankPostgres, POSTGRES_ALONE)}
"""The servers of each store, and its value of `--accounts`."""


class BankDeployment(Deployment):
    """The customers are in this process."""

    member_module = __spec__.name
    reading_gifts = bank.READING_GIFTS
    routes = wallets.ALL_ROUTES

    async def _start_load(self) -> None:
        self.identities = [bank.account_of(number) for number in range(bank.ACCOUNTS)]
        client = cluster_of(parser().parse_args(self.arguments("client")), client=True)
        self.client = await self._stack.enter_async_context(client)
        draw = random.Random(self._seed)
        self.customers = bank.Customers(
            client, draw, pause_s=self.pause_s, reading_gifts=self.reading_gifts, routes=self.routes
        )
        self._load = asyncio.create_task(self.customers.run())
        self._stack.callback(self._load.cancel)

    @asynccontextmanager
    async def staging(self, url: str) -> AsyncIterator[Cluster]:
        """Start a member and a client that differ from production's only in their database. Yield the client."""
        arguments = [*self.arguments("staging"), "--redis", url, "--provider", url]
        async with (
            cluster_of(parser().parse_args(arguments), client=True) as client,
            await MemberProcess.start(
                self.member_module, *arguments, environment=self.environment, ready_timeout_s=STARTING_S
            ),
        ):
            yield client

    async def stop_calling(self) -> None:
        self.customers.close()
        await self._load

    def calls(self) -> list[Call]:
        if self._load.done():
            self._load.result()  # raises if a customer has failed
        return self.customers.calls


@asynccontextmanager
async def a_bank(store: str, *, lease: str, seed: int) -> AsyncIterator[BankDeployment]:
    async with AsyncExitStack() as stack:
        database, accounts = DATABASES[store]
        servers = stack.enter_context(database())
        deployment = BankDeployment(
            servers.url, redis_ports=servers.ports, lease=lease, accounts=accounts, seed=seed, nodes=NODES[:3]
        )
        deployment.servers, deployment.pause_s = servers, PAUSE_S
        stack.callback(shutil.rmtree, deployment.folder, ignore_errors=True)
        yield await stack.enter_async_context(deployment)


def cluster_of(options: argparse.Namespace, *, client: bool = False, application=bank) -> Cluster:
    """`application` is a module with `kinds` and `topics`."""
    replicated = {"redis": options.redis, "durability": "replicated"}
    return Cluster(
        options.cluster,
        **({"postgres": options.provider} if options.accounts == POSTGRES_ALONE else replicated),
        kinds=application.kinds(),
        extensions=[application.topics()],
        remote=RemoteConfig(host=options.host, port=options.port, advertised_port=options.advertised or None),
        config=ClusterConfig(
            node_name=options.node,
            lease=lease_named(options.lease),
            rejoin_window_s=10.0,  # by default, a member that is evicted this often would exit
            idempotency_ttl_s=90.0,  # so that a cached error outlasts the time allowed for a recovery
        ),
        client=client,
    )


if __name__ == "__main__":
    sys.exit(serve(cluster_of(parser().parse_args())))
