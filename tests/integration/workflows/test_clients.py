"""Runs from other processes: synchronous clients, and clients under an access policy."""

from contextlib import AsyncExitStack

import pytest
import trustme

from dbgrains import (
    AccessDeniedError,
    AccessPolicy,
    Cluster,
    ClusterConfig,
    ConfigError,
    Grain,
    GrainError,
    RemoteConfig,
    SyncCluster,
    workflow,
)
from dbgrains.workflows.operations.history import read_history
from tests.support import orders_workflow
from tests.support.certificates import tls, write
from tests.support.waiting import until

POLICY = AccessPolicy(
    members=["member.shop"],
    callers={"web.shop": ["order"], "hook.shop": ["order.fulfil"], "audit.shop": ["order.audit"]},
    viewers=["dev.shop"],
    operators=["ops.shop"],
)


class Audit(Grain, kind="order.audit"):
    async def status(self) -> str:
        return "clean"


class Order(Grain):
    @workflow
    async def fulfil(self, cents: int) -> tuple[int, int]:
        return cents, await workflow.wait("tip", int)

    @workflow
    async def choose(self, audits: list[Audit]) -> Audit:
        return audits[-1]


@pytest.mark.gate
def test_sync_client_controls_run_after_rejoin(redis_url):
    with (
        SyncCluster("shop", kinds=[Order], redis=redis_url),
        SyncCluster("shop", redis=redis_url, client=True) as client,
    ):
        checkout = client.grain(Order, "17").fulfil.options(key="checkout")
        run = checkout.start(cents=500)
        client.close()

        checkout.run.signal("tip", 50)

        assert run.result() == checkout(500) == client.workflow(run.id, tuple[int, int]).result() == (500, 50)
        assert list(client.runs(Order.fulfil, state="done")) == client.runs(Order.fulfil).page(5).items == [run]


@pytest.mark.slow
def test_sync_code_retries_failed_run():
    with SyncCluster("shop", kinds=[orders_workflow.Order]) as cluster:
        run = cluster.grain(orders_workflow.Order, "17").fulfil.start("failed")
        with pytest.raises(GrainError, match="declined"):
            run.result()

        assert not run.retry()
        assert run.retry(failed=True)


@pytest.mark.parametrize("end", ["cancel", "terminate"])
def test_sync_code_ends_and_deletes_run(end):
    with SyncCluster("shop", kinds=[Order]) as cluster:
        run = cluster.grain(Order, "17").fulfil.start(500)

        assert not run.retry()
        assert getattr(run, end)()

        with pytest.raises(GrainError, match="cancelled"):
            run.result()
        assert run.status().state == "cancelled"
        assert run.delete()
        assert cluster.runs(Order.fulfil).count() == 0


def test_sync_run_uses_blocking_references():
    with SyncCluster("shop", kinds=[Order, Audit]) as cluster:
        assert cluster.grain(Order, "17").choose([cluster.grain(Audit, "a")]).status() == "clean"


def test_sync_start_rejects_idempotency_key():
    with SyncCluster("shop", kinds=[Order]) as cluster, pytest.raises(ConfigError, match="options"):
        cluster.grain(Order, "17", idempotency_key="a").fulfil.start(500)


@pytest.fixture
async def join(tmp_path, redis_url):
    authority = trustme.CA()
    async with AsyncExitStack() as stack:

        async def join(name, **options):
            files = tls(tmp_path, authority, name)
            write(files, authority, "127.0.0.1", name)
            cluster = Cluster("shop", redis=redis_url, remote=RemoteConfig(tls=files), **options)
            return await stack.enter_async_context(cluster)

        yield join


VIEW = {"list", "status", "history"}
OPERATE = VIEW | {"values", "signal", "result", "cancel", "terminate", "retry", "retry failed", "delete"}
USE = OPERATE | {"start", "start by a job"}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web.shop", USE | {"another workflow"}),
        ("hook.shop", USE),
        ("ops.shop", OPERATE),
        ("dev.shop", VIEW),
        ("audit.shop", {"a kind with a similar name"}),
    ],
)
async def test_access_policy_covers_runs(join, name, expected):
    member = await join("member.shop", kinds=[Order, Audit], config=ClusterConfig(access=POLICY))
    client = await join(name, client=True)
    run = client.workflow((await member.grain(Order, "17").fulfil.start(500)).id)
    order, audit = client.grain(Order, "18"), client.grain(Audit, "a")
    await until(member.runs(Order.fulfil).count)
    requests = {
        "start": lambda: order.fulfil.start(1),
        "start by a job": lambda: client.outbox.call(order.fulfil, 1),
        "another workflow": lambda: order.choose([audit]),
        "a kind with a similar name": audit.status,
        "list": client.runs(Order.fulfil).count,
        "history": lambda: read_history(client, run.id),
        "values": lambda: run._grain.history_with_values(0),
        "retry failed": lambda: run.retry(failed=True),
        "signal": lambda: run.signal("tip", 5),
        **{one: getattr(run, one) for one in ("status", "result", "cancel", "terminate", "retry", "delete")},
    }

    allowed = set(requests)
    for what, request in requests.items():
        try:
            await request()
        except AccessDeniedError:
            allowed.remove(what)

    assert allowed == expected


class Press(Grain, kind="order"):
    @workflow
    async def fulfil(self) -> None:
        async with workflow.limit("press", concurrency=2):
            await workflow.wait("printed")


class Payslip(Press, kind="payslip"): ...


@pytest.mark.gate
async def test_access_policy_hides_limit_holders_of_other_workflows(join):
    member = await join("member.shop", kinds=[Press, Payslip], config=ClusterConfig(access=POLICY))
    client = await join("hook.shop", client=True)
    holders = [await member.grain(cls, "ada").fulfil.start() for cls in (Payslip, Press)]

    async def have_entered():
        return all([(status := await run.status()).state == "waiting" and not status.problem for run in holders])

    async def shown():
        return (await waiter.status()).limit_holders

    await until(have_entered)
    waiter = await client.grain(Press, "bob").fulfil.start()
    await until(shown)

    assert set(await shown()) == {"payslip.fulfil", holders[1].id}
