"""Options of kinds, timeouts and database URLs. Checked, never run."""

from datetime import timedelta

from pydantic import PostgresDsn, RedisDsn

from dbgrains import Cluster, Grain, workflow


class Cart(Grain):
    pass


def kinds() -> None:
    Cart.kind(idle_timeout_s=10, max_active=5, guarantee="available", always=["a"], jobs_max=2)
    Cart.kind(idle_timeout=10)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    Cart.kind(max_active="many")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    Cart.kind(guarantee="loose")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def timeouts(cluster: Cluster, timeout: float | timedelta) -> None:
    cluster.grain(Cart, "a", timeout=timeout)
    cluster.outbox.options(timeout=timeout)
    await cluster.publisher().publish("sales", 1, timeout=timeout)
    await workflow.wait("paid", timeout=timeout)


def urls(postgres: PostgresDsn, redis: RedisDsn) -> Cluster:
    return Cluster("shop", postgres=postgres, redis=redis)
