"""Durations are seconds or timedeltas as arguments, and have one type as attributes. Checked, never run."""

from dataclasses import replace
from datetime import timedelta
from typing import assert_type

from dbgrains import PID, Cluster, ClusterConfig, Grain, Reminders, RemoteConfig, SyncCluster, Topics, workflow
from dbgrains.testing import Storm

MINUTE = timedelta(minutes=1)


class Cart(Grain):
    async def expire(self) -> None: ...

    async def schedule(self, duration: float | timedelta, target: PID) -> None:
        await self.reminders.set("expire", self.expire, after=duration, every=duration)
        await self.outbox.call_later(duration, self.expire)
        self.context.timers.send_repeatedly(duration, target, "tick", delay_s=duration)

    @workflow(keep=60, keep_failed=MINUTE)
    async def check_out(self) -> None: ...


def settings(duration: float | timedelta, storm: Storm) -> None:
    config = replace(ClusterConfig(request_timeout_s=duration), shutdown_timeout_s=duration)
    assert_type(config.request_timeout_s, float)
    assert_type(ClusterConfig.request_timeout_s, float)
    assert_type(RemoteConfig(standstill_timeout_s=duration).standstill_timeout_s, float | None)
    assert_type(replace(storm, every_s=(1, duration)).every_s, tuple[float, float])
    RemoteConfig(standstill_timeout_s=None)
    ClusterConfig(request_timeout_s="1")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    ClusterConfig(request_timeout_s=None)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    ClusterConfig(balance_per_s=MINUTE)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    config.request_timeout_s = 1  # type: ignore[misc]  # pyright: ignore[reportAttributeAccessIssue]


def kinds(duration: float | timedelta) -> None:
    kind = Cart.kind(idle_timeout_s=duration, turn_timeout_s=duration, forget_after=duration, keep_keys=duration)
    assert_type(kind.idle_timeout_s, float | None)
    assert_type(kind.keep_keys, timedelta | None)
    Cluster("shop", extensions=[Reminders(call_timeout_s=duration), Topics(keep={"orders": 60, "sales": MINUTE})])


def blocking(cluster: SyncCluster, duration: float | timedelta) -> None:
    cluster.outbox.options(timeout=duration).call_later(duration, cluster.grain(Cart, "a").expire)
