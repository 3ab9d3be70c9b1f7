"""`cluster.workflow(id)` with an id from outside: malformed, made up, or of a workflow that has no host yet."""

import asyncio

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterNotRunningError,
    ConfigError,
    Grain,
    InvalidIdentityError,
    NoMemberForKindError,
    SyncCluster,
    workflow,
)
from dbgrains.asgi import http_status
from dbgrains.core.cluster.internals import internals
from dbgrains.workflows.operations.history import read_history
from tests.support.waiting import until

IMPATIENT = ClusterConfig(request_timeout_s=0.05)

REQUESTS = {
    "result": lambda run: run.result(),
    "status": lambda run: run.status(),
    "signal": lambda run: run.signal("approval"),
    "cancel": lambda run: run.cancel(),
    "terminate": lambda run: run.terminate(),
    "retry": lambda run: run.retry(failed=True),
    "delete": lambda run: run.delete(),
}


class Order(Grain):
    @workflow
    async def fulfil(self) -> str:
        return "shipped"


class Subscription(Grain, kind="billing.subscription"):
    async def cancel(self) -> bool:
        return True


@pytest.mark.parametrize(
    "run_id",
    ["", "order/17/a", "order.fulfil/17", "order.%00/17/a", "order.fulfil/\n/a", f"order.{'x' * 2000}/17/a", None],
    ids=lambda run_id: repr(run_id)[:20],
)
def test_malformed_id_is_a_bad_request(run_id):
    with pytest.raises(ConfigError) as raised:
        Cluster("shop").workflow(run_id)

    assert http_status(raised.value) == 400


@pytest.mark.parametrize("send", REQUESTS.values(), ids=REQUESTS)
async def test_made_up_workflow_defines_no_class(send, request):
    run_id = f"order.{request.node.callspec.id}_by_eve/17/a"
    async with Cluster("shop", kinds=[Order]) as cluster:
        known = set(internals(cluster).contracts.by_kind)

        with pytest.raises(NoMemberForKindError, match="_by_eve"):
            await send(cluster.workflow(run_id))

        assert set(internals(cluster).contracts.by_kind) == known


async def test_id_never_reaches_an_ordinary_grain(redis_url):
    run_id = "billing.subscription/acme/ada"
    async with (
        Cluster("shop", kinds=[Subscription], redis=redis_url) as member,
        Cluster("shop", client=True, redis=redis_url) as client,
    ):
        for cluster in (member, client):
            for send in (*REQUESTS.values(), lambda run: read_history(run._caller, run.id)):
                with pytest.raises(InvalidIdentityError, match="expected the `id` of a run"):
                    await send(cluster.workflow(run_id))


def test_sync_id_never_reaches_an_ordinary_grain():
    with SyncCluster("shop", kinds=[Subscription]) as cluster, pytest.raises(InvalidIdentityError):
        cluster.workflow("billing.subscription/acme/ada").cancel()


@pytest.mark.slow
async def test_result_waits_for_a_host(redis_url):
    async with Cluster("shop", kinds=[Order], redis=redis_url) as first:
        run = await first.grain(Order, "17").fulfil.start()
        await run.result()

    async with Cluster("shop", client=True, redis=redis_url) as client:
        result = asyncio.ensure_future(client.workflow(run.id).result())
        await asyncio.sleep(0)
        assert not result.done()

        async with Cluster("shop", kinds=[Order], redis=redis_url):
            assert await result == "shipped"


@pytest.mark.gate
async def test_only_result_outlasts_the_timeout_and_ends_with_its_cluster(redis_url):
    async with Cluster("shop", client=True, redis=redis_url, config=IMPATIENT) as client:
        run = client.workflow("order.fulfil/17/a")
        with capture_logs() as lines:
            result = asyncio.ensure_future(run.result())
            await until(lambda: any("unreachable run" in line["event"] for line in lines))

        with pytest.raises(NoMemberForKindError) as raised:
            await run.status()

        assert raised.value.retryable
        assert not result.done()
    with pytest.raises(ClusterNotRunningError):
        await result
