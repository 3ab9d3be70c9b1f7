"""A service of two members and a client, and what its callers notice during an event."""

import asyncio
import itertools
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from dbgrains import Cluster, ClusterConfig, DbgrainsError, Grain, LeaseConfig, State, transaction, workflow
from dbgrains.config import RemoteConfig

ACCOUNTS = [f"active-{number}" for number in range(20)]

INTERVAL_S = 0.1

SETTLE_S = 3.0
"""The load runs for this long before and after an event."""

PATIENCE_S = 120.0
"""The timeout of calls that are not measured."""

activations: Counter[str] = Counter()


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    async def on_started(self) -> None:
        activations[self.context.identity] += 1

    @transaction
    async def deposit(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value

    @workflow
    async def open(self) -> None:
        await self.deposit(1)


@dataclass
class Observed:
    """The calls during one event."""

    calls: int = 0
    errors: list[str] = field(default_factory=list)
    longest_s: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """By what was called: an `active` grain, a `new` one, or a `workflow`."""
    event_s: float = 0.0
    reactivated: int = 0
    wrong_balances: int = 0


class Service:
    """`databases` are the arguments `redis=` and `postgres=` of each process."""

    def __init__(self, timeout_s, lease, databases):
        self._timeout_s = timeout_s
        self._config = ClusterConfig(lease=lease)
        self._databases = databases
        self._members = []
        self._clients = []
        """The last one takes new calls."""
        self._calls = []
        self._deposits = Counter()
        self._failed = []
        self._observed = Observed()

    async def start(self):
        for _ in range(2):
            await self._add_member()
        await self._add_client()

    async def close(self):
        for cluster in (*self._clients, *self._members):
            await cluster.shutdown()

    async def restart_with(self, **databases):
        """A rolling restart of all processes."""
        self._databases = databases
        for _ in range(len(self._members)):
            await self._add_member()
            await self._members.pop(0).shutdown()
        await self._add_client()
        await asyncio.gather(*self._calls)
        await self._clients.pop(0).shutdown()

    async def observe(self, event):
        """Await `event` under load."""
        now, observed = asyncio.get_running_loop().time, self._observed
        await asyncio.gather(*map(self._balance, ACCOUNTS))
        activations.clear()
        load = asyncio.ensure_future(self._send_calls())
        try:
            await asyncio.sleep(SETTLE_S)
            began = now()
            await event
            observed.event_s = now() - began
            await asyncio.sleep(SETTLE_S)
        finally:
            load.cancel()
            await asyncio.gather(*self._calls)
        observed.calls, observed.reactivated = len(self._calls), sum(name in activations for name in ACCOUNTS)
        await self._audit()
        return observed

    async def _audit(self):
        """Retry the failed calls with their keys, and compare the stored balances with the deposits."""
        await asyncio.gather(*(self._deposit(*call, PATIENCE_S) for call in self._failed))
        await self.restart_with(**self._databases)
        for name, expected in self._deposits.items():
            if name.startswith("workflow"):  # with the same key, this waits for the same run
                await self._account(name, PATIENCE_S).open.options(key=name)()
            self._observed.wrong_balances += await self._balance(name) != expected

    async def _send_calls(self):
        for number in itertools.count():
            names = [ACCOUNTS[number % len(ACCOUNTS)], f"new-{number}"]
            if number % 5 == 0:
                names.append(f"workflow-{number}")
            self._calls += [asyncio.ensure_future(self._measure(name, str(number))) for name in names]
            await asyncio.sleep(INTERVAL_S)

    async def _measure(self, name, key):
        now, longest_s, group = asyncio.get_running_loop().time, self._observed.longest_s, name.partition("-")[0]
        self._deposits[name] += 1
        began = now()
        try:
            await self._deposit(name, key, self._timeout_s)
        except DbgrainsError as error:
            self._observed.errors.append(f"{name}: {type(error).__name__}: {error}")
            self._failed.append((name, key))
        longest_s[group] = max(longest_s[group], now() - began)

    async def _deposit(self, name, key, timeout_s):
        if name.startswith("workflow"):
            await self._account(name, timeout_s).open.options(key=name).start()
        else:
            await self._account(name, timeout_s, idempotency_key=key).deposit(1)

    async def _balance(self, name):
        return await self._account(name, PATIENCE_S).deposit(0)

    def _account(self, name, timeout_s, **options):
        return self._clients[-1].grain(Account, name, timeout=timeout_s, **options)

    async def _add_member(self):
        self._members.append(member := self._new_cluster(kinds=[Account]))
        await member.start_member()

    async def _add_client(self):
        client = self._new_cluster()
        await client.start_client()
        self._clients.append(client)

    def _new_cluster(self, **options):
        return Cluster(
            "bank", config=self._config, remote=RemoteConfig.bind_to_localhost(), **self._databases, **options
        )


@asynccontextmanager
async def running(*, timeout_s=None, lease=None, **databases):
    service = Service(timeout_s or ClusterConfig().request_timeout_s, lease or LeaseConfig(), databases)
    try:
        await service.start()
        yield service
    finally:
        await service.close()
