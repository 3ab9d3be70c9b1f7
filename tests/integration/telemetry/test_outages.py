"""What metrics, alerts, `/readyz`, `doctor` and the log show while real databases fail."""

import asyncio
import json
import re
import shutil
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import asyncpg
import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    DbgrainsError,
    Grain,
    PostgresStateStore,
    PostgresSubscriberStore,
    State,
    Topics,
    transaction,
)
from dbgrains.asgi import health_app
from dbgrains.cli.doctor.command import examine
from dbgrains.cli.observer import Address
from dbgrains.telemetry.prometheus import MetricsServer, page
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.support.redis_deployments import SentinelServers
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(180)

RULES = Path(__file__).parents[3] / "deploy" / "prometheus" / "rules.yml"


class Wallet(Grain, transactional=False):
    balance = State(int, default=0)

    async def save(self) -> None:
        await self.balance.save(self.balance.value + 1)

    async def fail_to_save(self) -> None:
        with pytest.raises(DbgrainsError):  # caught here, so that the call is not retried
            await self.save()

    @transaction
    async def add(self) -> None:
        self.balance.value += 1


@pytest.fixture
def postgres():
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server


@pytest.fixture
def redis():
    with EmbeddedRedis(skip_quarantine=True) as server:
        yield server


@asynccontextmanager
async def stopped(postgres):
    await asyncio.to_thread(postgres.stop)
    try:
        yield
    finally:
        await asyncio.to_thread(postgres.start)


def metric(cluster, name, **labels):
    samples = [one for family in text_string_to_metric_families(page(cluster).decode()) for one in family.samples]
    return next((one.value for one in samples if one.name == name and one.labels.items() >= labels.items()), None)


async def until_available(cluster, database, value):
    await until(lambda: metric(cluster, "dbgrains_database_available", database=database) == value, timeout=30)


async def readiness_notes(cluster):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(health_app(cluster))) as client:
        response = await client.get("http://test/readyz")
    assert response.status_code == 200
    return response.json().get("notes", {})


async def doctor(url, program=None):
    address = Address(cluster="shop", redis_url=url, timeout_s=30)
    return {one.check: one.status for one in await examine(address.of_program(program) if program else address)}


async def lose_a_write(redis, wallet):
    await wallet.add()
    redis.reply_to("DEL", *redis.reply_to("KEYS", "*:S:wallet/*"))
    with pytest.raises(DbgrainsError):
        await wallet.add()


@asynccontextmanager
async def prometheus(directory, *servers):
    """Run the shipped rules with shorter `for` durations. Yields a function that waits for an exact set of alerts."""
    if shutil.which("prometheus") is None:
        pytest.skip("Prometheus is not installed")
    (directory / "rules.yml").write_text(re.sub(r"for: \d+[sm]", "for: 1s", RULES.read_text()))
    targets = [f"127.0.0.1:{server.port}" for server in servers]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [{"job_name": "shop", "static_configs": [{"targets": targets}]}],
    }
    (directory / "config.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_port()}"
    options = ["--config.file=config.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    process = await asyncio.create_subprocess_exec("prometheus", *options, cwd=directory, stderr=subprocess.DEVNULL)

    async def query(expression):
        try:
            response = await client.get(f"http://{address}/api/v1/query", params={"query": expression})
            return response.raise_for_status().json()["data"]["result"]
        except httpx.HTTPError:  # still starting
            return []

    async def until_critical(*names):
        async def matches():
            firing = await query('ALERTS{alertstate="firing", severity="critical"}')
            return {alert["metric"]["alertname"].removeprefix("Dbgrains") for alert in firing} == set(names)

        await until(matches, timeout=60)

    try:
        async with httpx.AsyncClient(trust_env=False) as client:
            await until(lambda: query("dbgrains_database_available"), timeout=60)
            yield until_critical
    finally:
        process.kill()
        await process.wait()


@pytest.mark.thorough
async def test_postgres_outage_is_reported_even_when_idle(postgres, redis, tmp_path):
    server = MetricsServer(0)
    async with (
        Cluster("shop", kinds=[Wallet], redis=redis.url, extensions=[PostgresStateStore(postgres.dsn), server]) as shop,
        prometheus(tmp_path, server) as until_critical,
    ):
        wallet = shop.grain(Wallet, "ada")
        await wallet.add()
        await until_critical()

        async with stopped(postgres):
            await until_critical("DatabaseUnavailable")
            assert "postgres" in await readiness_notes(shop)
            assert (await doctor(redis.url))["writes to postgres"] == "problem"

            for _ in range(3):
                await wallet.fail_to_save()
            assert metric(shop, "dbgrains_state_writes_failed_total", kind="wallet", reason="error") == 3
            await until_critical("DatabaseUnavailable", "WritesFail")

        await until_available(shop, "postgres", 1)
        assert "postgres" not in await readiness_notes(shop)


@pytest.mark.thorough
async def test_lost_writes_and_empty_cluster_alert(redis, tmp_path):
    servers = MetricsServer(0), MetricsServer(0)
    async with (
        Cluster("shop", kinds=[Wallet], redis=redis.url, extensions=servers[:1]) as member,
        Cluster("shop", redis=redis.url, client=True, extensions=servers[1:]) as client,
        prometheus(tmp_path, *servers) as until_critical,
    ):
        await until_critical()

        await lose_a_write(redis, client.grain(Wallet, "ada"))
        await until_critical("WritesLost")

        await member.shutdown()
        await until_critical("WritesLost", "OnlyClients")
        assert (await doctor(redis.url))["members"] == "warning"


@pytest.mark.thorough
async def test_frozen_confirming_replica_is_reported(tmp_path):
    async with SentinelServers(replicas=2, sentinels=1, down_after_s=60) as servers:
        url, server = f"{servers.url}?confirming_replicas=2", MetricsServer(0)
        async with (
            Cluster("shop", kinds=[Wallet], redis=url, durability="replicated", extensions=[server]) as shop,
            prometheus(tmp_path, server) as until_critical,
        ):
            await shop.grain(Wallet, "ada", timeout=60).add()
            await until_critical()

            servers.servers[2].pause()

            await until_critical("DatabaseUnavailable")
            assert "1 replica online, and 2 must confirm" in (await readiness_notes(shop))["redis"]
            assert (await doctor(servers.url))["writes to redis"] == "problem"
            with pytest.raises(DbgrainsError, match="fewer than 2 replicas have confirmed"):
                await shop.grain(Wallet, "ada").save()
            servers.servers[2].resume()
            await until_available(shop, "redis", 1)


@pytest.mark.thorough
@pytest.mark.parametrize("one_is_down", [False, True])
async def test_nonconfirming_replicas_warn(one_is_down):
    async with SentinelServers(replicas=2, sentinels=1, down_after_s=60) as servers:
        await until(lambda: servers.primary().reply_to("INFO", "replication").count("state=online") == 2)
        if one_is_down:
            servers.servers[2].kill()

        with capture_logs() as logs:
            async with Cluster("shop", kinds=[Wallet], redis=servers.url, durability="replicated"):
                assert (await doctor(servers.url))["writes to redis"] == "warning"

    assert "redis has more replicas than must confirm" in [log["event"] for log in logs]


@pytest.mark.thorough
@pytest.mark.parametrize("extension", [PostgresStateStore, lambda dsn: Topics(PostgresSubscriberStore(dsn))])
async def test_doctor_checks_postgres_without_creating_tables(postgres, redis, extension):
    async def status():
        program = Cluster("shop", redis=redis.url, extensions=[extension(postgres.dsn)])
        return (await doctor(redis.url, program))["writes to postgres"]

    assert await status() == "ok"
    async with stopped(postgres):
        assert await status() == "problem"
    async with asyncpg.create_pool(postgres.dsn, min_size=0) as pool:
        assert await pool.fetchval("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'") == 0


async def test_doctor_passes_before_first_deployment(redis):
    found = await doctor(redis.url, Cluster("shop", kinds=[Wallet], redis=redis.url))

    assert found["members"] == "warning"
    assert "problem" not in found.values()


async def test_doctor_reports_missing_replica(redis):
    program = Cluster("shop", redis=redis.url, durability="replicated")

    assert (await doctor(redis.url, program))["writes to redis"] == "problem"


@pytest.mark.gate
async def test_replica_count_without_durability_warns(redis):
    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Wallet], redis=f"{redis.url}?confirming_replicas=2"):
            assert (await doctor(redis.url))["writes to redis"] == "warning"

    assert any("confirming_replicas has no effect" in log["event"] for log in logs)


@pytest.mark.parametrize("count", ["0", "-1", "all", "", "1.5", "100"])
def test_invalid_replica_count_is_rejected(count):
    with pytest.raises(DbgrainsError, match="confirming_replicas; expected a number"):
        Cluster("shop", redis=f"redis://never-contacted.invalid?confirming_replicas={count}")


async def test_error_names_grain_with_lost_writes(redis):
    async with Cluster("shop", kinds=[Wallet], redis=redis.url) as shop:
        with capture_logs() as logs:
            await lose_a_write(redis, shop.grain(Wallet, "ada"))

        [log] = [log for log in logs if log["event"] == "acknowledged writes were lost"]
        assert (log["log_level"], log["identity"], log["error"]) == ("error", "ada", "StateLostError")
        assert metric(shop, "dbgrains_state_writes_failed_total", kind="wallet", reason="lost") == 1


@pytest.mark.gate
async def test_doctor_warns_about_lost_writes(redis):
    async with Cluster("shop", kinds=[Wallet], redis=redis.url) as shop:
        before = await doctor(redis.url)
        await lose_a_write(redis, shop.grain(Wallet, "ada"))

        findings = await examine(Address(cluster="shop", redis_url=redis.url, timeout_s=30))

        [new] = [one for one in findings if one.check not in before]
        assert (new.check, new.status) == (f"{shop.member.id} lost writes", "warning")
        assert new.found.endswith("wallet (1)")
        assert "problem" not in {one.status for one in findings}


async def test_redis_memory_is_metric(redis):
    async with Cluster("shop", kinds=[Wallet], redis=redis.url) as cluster:
        redis.reply_to("SETRANGE", "ballast", str(30 * 2**20), "x")
        redis.reply_to("CONFIG", "SET", "maxmemory", "50mb")

        await until(lambda: metric(cluster, "dbgrains_database_memory_ratio"), timeout=30)

        assert 0.6 < metric(cluster, "dbgrains_database_memory_ratio", database="redis") < 1


@pytest.mark.thorough
async def test_postgres_alone_reports_its_lease(postgres):
    async with Cluster("shop", kinds=[Wallet], postgres=postgres.dsn) as shop:
        await until_available(shop, "postgres", 1)

        assert metric(shop, "dbgrains_lease_left_seconds") is not None
        assert metric(shop, "dbgrains_storage_latency_seconds") > 0
