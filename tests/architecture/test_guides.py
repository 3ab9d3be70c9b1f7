"""Statements that the guides make about their examples, beyond the printed output."""

from __future__ import annotations

import sys

import pytest
from fastapi.testclient import TestClient

from dbgrains import Cluster, Grain, WorkflowBlockedError, workflow
from dbgrains.testing import Simulation, Stage
from tests.architecture.pages import empty_module, examples
from tests.architecture.source import ROOT


def source_of(guide, containing):
    return "\n".join(each.text for each in examples(ROOT / "docs" / "guides" / guide) if containing in each.text)


@pytest.fixture
def names(monkeypatch):
    module = empty_module("guide")
    monkeypatch.setitem(sys.modules, "guide", module)
    exec("from dbgrains import Grain, State, workflow", vars(module))
    return vars(module)


def test_edit_without_patched_blocks(names):
    source = source_of("workflows.md", "CheckedReturn").replace('workflow.patched("fraud check")', "True")

    with pytest.raises(WorkflowBlockedError, match="ada"):
        exec(source, names)


def with_session(app, user):
    """The application behind a middleware that has logged in `user`."""

    async def middleware(scope, receive, send):
        await app(scope | {"session": {"user": user} if user else {}}, receive, send)

    return middleware


@pytest.mark.parametrize(("user", "status"), [(None, 401), ("customer", 401), ("ada", 200)])
def test_dashboard_admits_only_staff(names, user, status):
    exec(source_of("../operations/observability.md", "login="), names)

    with TestClient(with_session(names["app"], user), "https://shop.example") as client:
        assert client.get("/dashboard/api/cluster").status_code == status


@pytest.mark.parametrize(("user", "status"), [(None, 401), ("customer", 403), ("ada", 200)])
def test_protected_gateway_admits_only_staff(names, user, status):
    exec(source_of("gateway.md", "kinds=[Cart]"), names)
    names["app"].mount("/protected", names["protected"])

    with TestClient(with_session(names["app"], user)) as client:
        assert client.post("/protected/cart/ada/add", json={"sku": "tea"}).status_code == status
        assert client.get("/protected/openapi.json").status_code == status


def test_callback_link_needs_its_own_secret(names):
    class Order(Grain):
        @workflow
        async def fulfil(self) -> bool:
            return await workflow.wait("approval", bool)

    names |= {"Order": Order, "Cluster": Cluster}
    exec(source_of("workflows.md", "LINK_KEY"), names)

    with TestClient(names["app"]) as client:
        run = client.portal.call(client.app_state["cluster"].grain(Order, "17").fulfil.start)
        link = names["approval_link"](run.id)
        forged = [link.replace("%2F17%2F", "%2F18%2F"), link[:-1], f"{link}é"]

        assert [client.post(one).status_code for one in forged] == [403, 403, 403]
        assert client.post(link).status_code == 200
        assert client.portal.call(run.result) is True


def test_retried_save_is_applied_once(names):
    exec(source_of("state.md", "class Meter"), names)

    class Meter(names["Meter"]):
        async def read(self) -> int:
            return self.total.value

    async def lose_first_reply(sim):
        def writes():
            return sum(operation == "write" for _, operation in member.link.calls)

        await sim.open_database()
        member = await sim.add_member("one")
        meter = member.cluster.grain(Meter, "hall")
        member.link.deaf_to.add("write")
        adding = member.spawn(meter.add(5))
        await sim.until(lambda: sim.primary.last_saved)
        member.link.heal()
        await sim.until(adding.done)
        adding.result()
        return writes(), await member.process.run(meter.read())

    assert Simulation(Stage(kinds=lambda sim: [Meter])).run(lose_first_reply) == (2, 5)
