"""A cluster on Redis with an access policy, and a certificate for each of its roles."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import trustme

from dbgrains import AccessPolicy, Cluster, ClusterConfig, Grain, RemoteConfig, State, TlsConfig, Topics, workflow
from dbgrains.config import TopicsConfig
from dbgrains.testing import EmbeddedRedis
from tests.support.certificates import files_in, write

POLICY = AccessPolicy(
    members=["member"],
    callers={
        "cart": ["cart"],
        "order": ["order"],
        "fulfil": ["order.fulfil"],
        "topic": ["dbgrains.topic"],
        "any": ["*"],
    },
    viewers=["viewer"],
    operators=["operator"],
)
"""Each name is that of its role. A client named `member` has no guard."""

ROLES = (*POLICY.callers, *POLICY.viewers, *POLICY.operators, *POLICY.members)


class Cart(Grain):
    async def add(self, count: int) -> int:
        return count

    async def on_receive(self, message: object) -> object:
        return message


class Treasury(Grain, transactional=False):
    paid = State(int, default=0)
    heard = State(list[str], default=[])

    async def pay(self, cents: int) -> None:
        await self.paid.save(self.paid.value + cents)

    async def books(self) -> tuple[int, list[str]]:
        return self.paid.value, self.heard.value

    async def on_receive(self, message: object) -> None:
        await self.heard.save([*self.heard.value, str(message)])


class Order(Grain):
    async def total(self) -> int:
        return 3

    @workflow
    async def fulfil(self) -> int:
        return await workflow.wait("tip", int)

    @workflow
    async def refund(self) -> None: ...


class SecuredShop:
    def __init__(self, stack: AsyncExitStack, folder: Path, redis_url: str) -> None:
        self.redis_url = redis_url
        self._stack, self._folder, self._authority = stack, folder, trustme.CA()

    def tls(self, role: str) -> TlsConfig:
        files = files_in(self._folder, role)
        if not Path(files.key_path).exists():
            write(files, self._authority, "127.0.0.1", role)
        return files

    async def join(self, role: str, **options: Any) -> Cluster:
        cluster = Cluster("shop", redis=self.redis_url, remote=RemoteConfig(tls=self.tls(role)), **options)
        return await self._stack.enter_async_context(cluster)

    async def client(self, role: str, **options: Any) -> Cluster:
        return await self.join(role, client=True, **options)

    async def member(self, config: ClusterConfig | None = None, kinds: Any = (Cart, Treasury, Order), **options: Any):
        topics = Topics(keep={"news": timedelta(hours=1)}, config=TopicsConfig(retry_min_s=0.001, retry_max_s=0.001))
        config = config or ClusterConfig(access=POLICY)
        extensions = [topics, *options.pop("extensions", ())]
        return await self.join("member", kinds=kinds, config=config, extensions=extensions, **options)


@asynccontextmanager
async def secured_shop(folder: Path) -> AsyncIterator[SecuredShop]:
    async with EmbeddedRedis(skip_quarantine=True) as redis, AsyncExitStack() as stack:
        yield SecuredShop(stack, folder, redis.url)
