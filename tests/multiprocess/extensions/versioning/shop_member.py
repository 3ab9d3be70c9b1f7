"""A member process that any released version can run.

python -m tests.multiprocess.extensions.versioning.shop_member --redis URL ...

It uses only what README and docs of 0.1.0 show, so it is also a program that must keep working. A `stall` saves what
it has sold and calls the `stock`, which lives anywhere; a `ledger` is subscribed to the topic of all sales.
"""

import argparse
import sys
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

import structlog

import dbgrains
from dbgrains import (
    Cluster,
    ClusterConfig,
    ConfigError,
    DbIdentityLookup,
    Grain,
    RedisIdentityStorage,
    RedisProvider,
    RedisSubscriberStore,
    RemoteConfig,
    State,
    TlsConfig,
    Topics,
    run,
)
from dbgrains.testing.member_process import parent_gone
from tests.multiprocess.support.announce import announce

SALES = "sales"


@dataclass(frozen=True)
class Sale:
    """What is published for each sale."""

    stall: str
    number: int


class Stock(Grain):
    """Hands out goods, and keeps no state."""

    async def take(self, stall: str) -> str:
        return f"goods for {stall} from {self.context.system.id}"


class Stall(Grain, transactional=False):
    """Counts its sales in Redis."""

    sold = State(int, default=0)

    async def sell(self) -> int:
        goods = await self.context.grain(Stock, self.context.identity, timeout=15).take(self.context.identity)
        assert goods.startswith("goods for ")
        await self.sold.save(self.sold.value + 1)
        return self.sold.value


class Ledger(Grain, transactional=False):
    """Keeps the number of each stall's last sale. Sales arrive in order, and may arrive twice."""

    last = State(dict[str, int], default={})

    async def on_started(self) -> None:
        try:
            await self.context.cluster.subscribe(SALES, self, guarantee="at_least_once")
        except ConfigError:  # on a non-persistent topic, a grain is at-least-once only by a renewal
            await self.context.cluster.subscribe(SALES, self, guarantee="at_most_once")
            await self.context.cluster.subscribe(SALES, self, guarantee="at_least_once")

    async def open(self) -> None:
        """Be subscribed."""

    async def on_receive(self, message: object) -> None:
        if isinstance(message, Sale) and message.number == self.last.value.get(message.stall, 0) + 1:
            await self.last.save({**self.last.value, message.stall: message.number})

    async def sales(self) -> dict[str, int]:
        return self.last.value


def shop(
    redis_url: str,
    *,
    node: str | None = None,
    port: int = 0,
    client: bool = False,
    config: dict[str, Any] | None = None,
    topics: dict[str, Any] | None = None,
    **remote: Any,
) -> Cluster:
    """The cluster object of each process. No member is blocked for being slow: these tests are not about that.

    `config`, `topics` and `remote`: settings that a released version need not have.
    """
    return Cluster(
        name="shop",
        provider=RedisProvider(redis_url),
        lookup=DbIdentityLookup(RedisIdentityStorage(redis_url)),
        kinds=[] if client else [Stock, Stall, Ledger],
        remote=RemoteConfig(port=port, keepalive_timeout_s=20.0, **remote),
        config=replace(ClusterConfig.for_wan(), node_name=node, **(config or {})),
        messages=[Sale],
        extensions=[Topics() if client else Topics(RedisSubscriberStore(redis_url), **(topics or {}))],
        client=client,
    )


def main() -> int:
    """The command line."""
    structlog.configure()  # the tests read what is logged
    parser = argparse.ArgumentParser()
    parser.add_argument("--redis", required=True)
    parser.add_argument("--node", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--keeps", action="store_true", help="keep the messages of the topic")
    parser.add_argument("--certificate", help="files of a certificate, without .cert.pem")
    parser.add_argument("--subscriber-timeout", type=float)
    options = parser.parse_args()
    remote: dict[str, Any] = {}
    if options.certificate:
        files = (f"{options.certificate}.{what}.pem" for what in ("cert", "key", "ca"))
        remote["tls"] = TlsConfig(**dict(zip(("certificate_path", "key_path", "ca_path"), files, strict=True)))

    topics: dict[str, Any] = {"keep": {SALES: timedelta(hours=1)}} if options.keeps else {}
    if options.subscriber_timeout:
        topics["config"] = dbgrains.TopicsConfig(subscriber_timeout_s=options.subscriber_timeout)

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.system.id, package=dbgrains.__file__)
        await parent_gone()

    return run(shop(options.redis, node=options.node, port=options.port, topics=topics, **remote), until=until)


if __name__ == "__main__":
    sys.exit(main())
