"""The dashboard's API for workflow runs."""

import httpx
import pytest

from dbgrains import AccessPolicy, Cluster, ClusterConfig, Grain, workflow
from dbgrains.asgi import dashboard
from tests.support.clocks import next_tick
from tests.support.orders_workflow import Order, label, run_in

POLICY = ClusterConfig(access=AccessPolicy(members=["member"], viewers=["ada"]))


def browser(cluster, **options):
    app = dashboard(cluster, login=lambda _: "ada", timeout_s=60, **options)
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1/api/")


@pytest.mark.parametrize(
    ("config", "is_enabled", "is_allowed"),
    [
        (ClusterConfig(), True, True),
        (ClusterConfig(), False, False),
        (ClusterConfig(operator_states=False, operator_drain=False), True, False),
        (POLICY, True, False),
    ],
)
async def test_values_and_commands_need_permission(config, is_enabled, is_allowed):
    cluster = Cluster("shop", kinds=[Order], config=config)
    async with cluster, browser(cluster, states=is_enabled, actions=is_enabled) as api:
        run = await run_in(cluster, "waiting")

        shown = await api.get("run", params={"name": run.id})
        changed = await api.post("change-run", json={"id": run.id, "command": "terminate"})

        assert shown.is_success
        assert ("secret" in shown.text) == changed.is_success == is_allowed
        assert ((await run.status()).state == "cancelled") == is_allowed


@pytest.mark.parametrize(
    "path",
    [
        "run",
        "run?name=order.fulfil/17/none",
        "workflows?name=none",
        "workflows?name=order.fulfil/lost",
        "workflows?name=order.fulfil//!",
    ],
)
async def test_edited_url_is_client_error(path):
    async with Cluster("shop", kinds=[Order]) as cluster, browser(cluster) as api:
        response = await api.get(path)

    assert response.is_client_error, response.text


@pytest.mark.gate
async def test_latest_runs_are_listed_first():
    async with Cluster("shop", kinds=[Order]) as cluster, browser(cluster) as api:
        for number in range(51):
            await cluster.grain(Order, str(number)).pack()
            await next_tick(cluster)

        first = (await api.get("workflows?name=order.pack/done")).json()["page"]
        second = (await api.get(f"workflows?name=order.pack/done/{first['next']}")).json()["page"]

    assert [int(run["id"].split("/")[1]) for run in first["runs"] + second["runs"]] == list(range(50, -1, -1))
    assert (len(second["runs"]), second["next"]) == (1, None)


class Printer(Grain):
    @workflow
    async def print_all(self) -> None:
        for _ in range(510):
            await workflow.step("print", label, "tea")


@pytest.mark.slow
async def test_long_timeline_shows_latest_rows():
    async with Cluster("shop", kinds=[Printer]) as cluster, browser(cluster) as api:
        run = await cluster.grain(Printer, "1").print_all.start()
        await run.result()

        shown = (await api.get("run", params={"name": run.id})).json()

    assert (shown["omitted"], shown["rows"][-1]["name"]) == (10, "print #510")
