"""The command line finds failing, declined and unhosted runs in real databases."""

import pytest

from dbgrains import Cluster, Grain, GrainError, workflow
from dbgrains.telemetry.metrics import read
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support import commands
from tests.support.invoices_workflow import Invoice, rates
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]


class Renamed(Grain, kind="invoice"):
    @workflow
    async def deliver(self) -> None: ...


@pytest.fixture(params=["redis", "postgres"])
async def database(request):
    if request.param == "redis":
        async with EmbeddedRedis() as redis:
            yield {"redis": redis.url}
    elif binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    else:
        with PostgresServer() as postgres:
            yield {"postgres": postgres.dsn}


async def test_failing_run_is_visible_across_rename(database):
    async def workflows(*arguments, code):
        [(name, url)] = database.items()
        found, output, errors = await commands.run(
            "workflows", *arguments, f"--{name}", url, "--cluster", "shop", "--timeout", "60"
        )
        assert found == code, output + errors
        return output

    async def is_failing():
        return bool((await run.status()).problem)

    rates.clear()
    async with Cluster("shop", kinds=[Invoice], **database) as cluster:
        with pytest.raises(GrainError):
            await cluster.grain(Invoice, "1").send("declined")
        assert "1 declined run of invoice.send" in await workflows(code=0)

        run = await cluster.grain(Invoice, "2").send.start("failing")
        await until(is_failing, 60)
        assert run.id in await workflows("invoice.send", "--state", "failing", code=1)

    async with Cluster("shop", kinds=[Renamed], **database) as cluster:
        assert "1 unhosted run of invoice.send" in await workflows(code=1)
        assert run.id in await workflows("invoice.send", code=1)
        sample = {"workflow": "invoice.send", "state": "unhosted"}, 1
        await until(lambda: any(sample in samples for _, samples in read(cluster)), 60)
