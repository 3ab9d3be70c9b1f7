"""Whom the dashboard and the gateway admit, given what `login` and `caller` return."""

from dataclasses import replace
from types import SimpleNamespace

import httpx
import pytest
from django.utils.functional import SimpleLazyObject
from fastapi import HTTPException
from starlette.authentication import BaseUser, SimpleUser, UnauthenticatedUser
from structlog.testing import capture_logs

from dbgrains import AccessPolicy, Action, Cluster, ClusterConfig, Grain
from dbgrains.asgi import dashboard, gateway

POLICY = AccessPolicy(members=["*.members.shop", "root"], callers={"user:*": ["cart"]}, viewers=["*@staff.*"])


class Cart(Grain):
    async def total(self) -> int:
        return 3


def user_with_method(is_authenticated):
    return SimpleNamespace(is_authenticated=lambda: is_authenticated)


def user_with_async_method(is_authenticated):
    async def method():
        return is_authenticated

    return SimpleNamespace(is_authenticated=method)


ANONYMOUS = {
    "none": lambda: None,
    "empty name": str,
    "starlette": UnauthenticatedUser,
    "lazy": lambda: SimpleLazyObject(lambda: SimpleNamespace(is_authenticated=False)),
    "method": lambda: user_with_method(False),
    "async method": lambda: user_with_async_method(False),
}
AUTHENTICATED = {
    "starlette": lambda: SimpleUser("ada"),
    "lazy": lambda: SimpleLazyObject(lambda: SimpleNamespace(is_authenticated=True)),
    "method": lambda: user_with_method(True),
    "async method": lambda: user_with_async_method(True),
    "not implemented": BaseUser,
    "no attribute": object,
}


def shop(policy=None):
    return Cluster("shop", kinds=[Cart], config=ClusterConfig(access=policy))


async def send(app, method, path):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        return await client.request(method, path)


@pytest.mark.parametrize("user", ANONYMOUS.values(), ids=ANONYMOUS)
async def test_client_without_login_is_rejected(user):
    async with shop() as cluster:
        api = gateway(cluster, kinds=[Cart], topics=["news"], caller=lambda _: user())

        responses = [
            await send(dashboard(cluster, login=lambda _: user()), "GET", "/api/cluster"),
            await send(api, "POST", "/cart/ada/total"),
            await send(api, "GET", "/topics/news"),
            await send(api, "GET", "/openapi.json"),
        ]

    assert [response.status_code for response in responses] == [401] * 4


async def test_gateway_admits_a_guest():
    async with shop() as cluster:
        response = await send(gateway(cluster, kinds=[Cart], caller=lambda _: ()), "POST", "/cart/ada/total")

    assert response.json() == 3


@pytest.mark.parametrize("user", AUTHENTICATED.values(), ids=AUTHENTICATED)
async def test_dashboard_admits_authenticated_user_object(user):
    async with shop() as cluster:
        response = await send(dashboard(cluster, login=lambda _: user()), "GET", "/api/cluster")

    assert response.status_code == 200


@pytest.mark.parametrize(
    ("name", "call", "view"),
    [
        ("eve@x.members.shop", 403, 403),
        ("*.members.shop", 403, 403),
        ("root", 200, 200),
        ("user:ada", 200, 403),
        ("ada@staff.shop", 403, 200),
    ],
)
async def test_login_name_matches_no_wildcard_of_members(name, call, view):
    async with shop(POLICY) as cluster:
        called = await send(gateway(cluster, kinds=[Cart], caller=lambda _: name), "POST", "/cart/ada/total")
        viewed = await send(dashboard(cluster, login=lambda _: name), "GET", "/api/cluster")

    assert (called.status_code, viewed.status_code) == (call, view)


async def test_viewer_named_like_a_member_cannot_operate():
    name = "eve@staff.members.shop"
    async with shop(POLICY) as cluster:
        app = dashboard(cluster, login=lambda _: name, actions=True, states=True)

        page = (await send(app, "GET", "/api/grain?name=cart/ada")).json()

        assert not page["has_actions"]
        assert page["state"]["source"].startswith("Only operators")
        assert cluster.access.allows(name, Action.OPERATE), "a certificate with this name is a member's"


@pytest.mark.parametrize(("policy", "has_login", "count"), [(None, True, 1), (POLICY, True, 0), (None, False, 0)])
@pytest.mark.parametrize("is_gateway", [True, False])
async def test_login_without_policy_warns_once(policy, has_login, count, is_gateway):
    login = (lambda _: "root") if has_login else None
    async with shop(policy) as cluster:
        app = gateway(cluster, kinds=[Cart], caller=login) if is_gateway else dashboard(cluster, login=login)
        request = ("POST", "/cart/ada/total") if is_gateway else ("GET", "/api/cluster")

        with capture_logs() as lines:
            for _ in range(2):
                await send(app, *request)

    assert sum("no access policy" in line["event"] for line in lines) == count


@pytest.mark.parametrize("path", ["/openapi.json", "/cart/ada/unknown", "/unknown/ada/total", "/topics/unknown"])
async def test_rejected_client_learns_no_names(path):
    def caller(_):
        raise HTTPException(401, "who are you?")

    async with shop() as cluster:
        response = await send(gateway(cluster, kinds=[Cart], topics=["news"], caller=caller), "GET", path)

    assert (response.status_code, response.json()["error"]) == (401, "who are you?")


@pytest.mark.parametrize(
    "caller", [lambda request: request.headers["x-user"], lambda request: request.state.user], ids=["header", "state"]
)
async def test_description_is_served_if_caller_expects_credentials(caller):
    async with shop() as cluster:
        response = await send(gateway(cluster, kinds=[Cart], caller=caller), "GET", "/openapi.json")

    assert response.status_code == 200
    assert "total" in response.text


class Payroll(Grain):
    async def raise_salary(self) -> None: ...


@pytest.mark.parametrize(
    ("caller", "is_enforced", "methods"),
    [
        (lambda _: "root", True, ["total", "raise_salary"]),
        (lambda _: "user:ada", True, ["total"]),
        (lambda _: "eve.members.shop", True, []),
        (lambda request: request.headers["x-user"], True, []),
        (None, True, []),
        (None, False, ["total", "raise_salary"]),
    ],
)
async def test_description_has_only_permitted_kinds(caller, is_enforced, methods):
    async with shop(replace(POLICY, enforced=is_enforced)) as cluster:
        response = await send(gateway(cluster, kinds=[Cart, Payroll], caller=caller), "GET", "/openapi.json")

    assert response.status_code == (200 if methods else 403)
    assert [name for name in ("total", "raise_salary") if name in response.text] == methods


async def test_description_needs_no_running_cluster():
    for cluster in (None, shop()):
        assert "total" in (await send(gateway(cluster, kinds=[Cart]), "GET", "/openapi.json")).text


async def test_denied_kind_lists_no_methods():
    async with shop(POLICY) as cluster:
        response = await send(gateway(cluster, kinds=[Cart], caller=lambda _: "eve"), "POST", "/cart/ada/unknown")

    assert response.status_code == 403
    assert "total" not in response.text
