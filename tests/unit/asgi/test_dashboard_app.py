"""The dashboard's authentication, permissions and pages."""

from collections.abc import AsyncIterator
from datetime import timedelta
from html.parser import HTMLParser
from typing import Any
from unittest.mock import AsyncMock

import httpx
import pytest

from dbgrains import AccessPolicy, Cluster, ConfigError, Grain, RemoteConfig, SingleNodeIdentityLookup, State, Topics
from dbgrains.asgi import DashboardApp, dashboard
from dbgrains.asgi.protocols import Scope
from dbgrains.errors import StorageUnavailableError

HOST = "http://127.0.0.1:8642"


class Order(Grain, transactional=False):
    note = State(str, default="two teas")

    async def ping(self) -> str:
        return "pong"


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster("shop", kinds=[Order], lookup=SingleNodeIdentityLookup()) as cluster:
        yield cluster


def browser_of(app: DashboardApp, host: str = HOST, **headers: str) -> httpx.AsyncClient:
    """A browser that sends these headers."""
    return httpx.AsyncClient(transport=httpx.ASGITransport(app=app), base_url=host, headers=headers)


def token_of(app: DashboardApp) -> dict[str, str]:
    """Return the header in which the browser sends the token from the dashboard's initial URL."""
    return {"authorization": f"Bearer {app.first_fragment.removeprefix('#token=')}"}


async def test_token_grants_access(cluster: Cluster):
    app = dashboard(cluster)
    await cluster.grain(Order, "<b>7</b>").ping()

    async with browser_of(app, **token_of(app), **{"sec-fetch-site": "same-origin"}) as browser:
        view = (await browser.get("/api/cluster")).json()
        grain = (await browser.get("/api/grain", params={"name": "order/<b>7</b>"})).json()
        wrong = await browser.get("/api/grain", params={"name": "oder/7"})

    assert [member["state"] for member in view["members"]] == ["running"]
    assert view["kinds"][0]["active"] == 1
    assert grain["grains"][0]["report"]["state"] == "idle"
    assert (wrong.status_code, "they host: order" in wrong.text) == (409, True)


@pytest.mark.slow
@pytest.mark.parametrize("has_port", [False, True])
async def test_topic_page_shows_progress_without_activating(has_port: bool):
    async def refuse(context: Any) -> None:
        raise ValueError("not now")

    topics = Topics(keep={"room/*": timedelta(hours=1)})
    remote = RemoteConfig.bind_to_localhost() if has_port else None
    async with Cluster("shop", lookup=SingleNodeIdentityLookup(), remote=remote, extensions=[topics]) as cluster:
        app = dashboard(cluster)
        await cluster.subscribe("room/7", refuse, guarantee="at_least_once")
        await cluster.publisher().publish_batch("room/7", ["hello", "again"])

        async with browser_of(app, **token_of(app)) as browser:
            view = (await browser.get("/api/topic", params={"name": "room/7"})).json()
            other = await browser.get("/api/topic", params={"name": "room/8"})

        assert (view["first"], [row["behind"] for row in view["subscribers"]]) == (1, [2])
        assert (other.status_code, topics.statistics().topics) == (409, 1)


@pytest.mark.parametrize(
    ("headers", "status", "reason"),
    [
        ({"authorization": ""}, 401, "token is missing"),
        ({"authorization": "Bearer guess"}, 401, "token is missing"),
        ({"host": "evil.example"}, 403, "not expected at the host 'evil.example'"),
        ({"host": "127.0.0.1.evil.example:8642"}, 403, "not expected"),
        ({"host": ""}, 403, "not expected"),
        ({"host": "["}, 403, "not expected"),
        ({"host": "localhost@evil.example"}, 403, "not expected"),
        ({"origin": "http://evil.example"}, 403, "cross-origin requests from 'http://evil.example'"),
        ({"origin": "http://127.0.0.1:9999"}, 403, "cross-origin requests from"),
        ({"origin": "null"}, 403, "cross-origin requests from"),
        ({"sec-fetch-site": "same-site"}, 403, "only same-origin"),
        ({"sec-fetch-site": "cross-site"}, 403, "only same-origin"),
    ],
)
async def test_unauthenticated_client_sees_nothing(cluster: Cluster, headers: dict[str, str], status: int, reason: str):
    app = dashboard(cluster)
    sent = {"host": "127.0.0.1:8642", "origin": "http://127.0.0.1:8642", **token_of(app)}
    answers: list[Any] = []
    scope: Scope = {"type": "http", "method": "GET", "path": "/api/cluster", "query_string": b""}

    async def send(message: Any) -> None:
        answers.append(message)

    for given in (sent, {**sent, **headers}):
        scope["headers"] = [(name.encode(), value.encode()) for name, value in given.items()]
        await app(scope, None, send)  # type: ignore[arg-type]

    allowed, _, refused, text = answers
    assert allowed["status"] == 200
    assert (refused["status"], reason in text["body"].decode()) == (status, True), text


@pytest.mark.parametrize("action", ["drain", "deactivate"])
async def test_actions_need_opt_in_and_same_origin(cluster: Cluster, action: str):
    silent, active = dashboard(cluster), dashboard(cluster, actions=True)
    order: dict[str, Any] = {"member_id": "gone.1", "name": "order/7", "token": 1}

    async with browser_of(silent, **token_of(silent)) as browser:
        off = await browser.post(f"/api/{action}", json=order)
    async with browser_of(active, **token_of(active)) as browser:
        by_link = await browser.get(f"/api/{action}")
        by_form = await browser.post(f"/api/{action}", data=order)
        unclear = await browser.post(f"/api/{action}", json={})
        too_large = await browser.post(f"/api/{action}", json={**order, "name": "x" * 100_000})
        done = await browser.post(f"/api/{action}", json=order)

    assert [answer.status_code for answer in (off, by_link, by_form, unclear, too_large)] == [403, 405, 415, 400, 400]
    assert (done.status_code, done.text) == (409, "'gone.1' is no longer a member")


async def test_logged_in_user_needs_no_token(cluster: Cluster):
    app = dashboard(
        cluster, login=lambda scope: dict(scope["headers"]).get(b"x-user", b"").decode(), hosts=["Shop.example"]
    )

    async with browser_of(app, "https://shop.example") as browser:
        nobody = await browser.get("/api/cluster")
        ada = await browser.get("/api/cluster", headers={"x-user": "ada"})

    assert app.first_fragment == ""
    assert (nobody.status_code, ada.status_code) == (401, 200)


async def test_error_of_login_is_left_to_the_parent_application(cluster: Cluster):
    def login(scope: Scope) -> str:
        raise StorageUnavailableError("no response from the sessions at 10.1.2.3")

    async with browser_of(dashboard(cluster, login=login)) as browser:
        with pytest.raises(StorageUnavailableError):
            await browser.get("/api/cluster")


async def test_disconnect_during_an_action_raises_nothing(cluster: Cluster):
    headers = [(b"host", b"localhost"), (b"content-type", b"application/json")]
    scope = {"type": "http", "method": "POST", "path": "/api/drain", "query_string": b"", "headers": headers}
    receive, send = AsyncMock(return_value={"type": "http.disconnect"}), AsyncMock()

    await dashboard(cluster, login=lambda _: "ops", actions=True)(scope, receive, send)

    receive.assert_awaited_once()
    send.assert_not_awaited()


async def test_access_policy_applies(cluster: Cluster):
    app = dashboard(cluster, login=lambda scope: dict(scope["headers"])[b"x-user"].decode(), actions=True)
    cluster.access.policy = AccessPolicy(members=["*.shop"], viewers=["ada"], operators=["ops"])
    order = {"member_id": "gone.1"}

    async with browser_of(app) as browser:
        looks = [await browser.get("/api/cluster", headers={"x-user": user}) for user in ("eve", "ada", "ops")]
        orders = [await browser.post("/api/drain", json=order, headers={"x-user": user}) for user in ("ada", "ops")]

    assert [answer.status_code for answer in looks] == [403, 200, 200]
    assert [answer.json()["has_actions"] for answer in looks[1:]] == [False, True]
    assert [answer.status_code for answer in orders] == [403, 409]


async def test_state_needs_opt_in_and_operate_permission(cluster: Cluster):
    order = {"name": "order/7"}
    silent = dashboard(cluster)
    app = dashboard(cluster, login=lambda scope: dict(scope["headers"])[b"x-user"].decode(), states=True)
    cluster.access.policy = AccessPolicy(members=["*.shop"], viewers=["ada"], operators=["ops"])

    async with browser_of(silent, **token_of(silent)) as browser:
        off = (await browser.get("/api/grain", params=order)).json()
    async with browser_of(app) as browser:
        ada, ops = [
            (await browser.get("/api/grain", params=order, headers={"x-user": user})).json()["state"]
            for user in ("ada", "ops")
        ]

    assert off["state"] is None
    assert ada == {"source": "Only operators can see state, and you are not in AccessPolicy.operators.", "states": []}
    assert ops["states"] == [{"name": "note", "value": "two teas", "note": "Nothing is stored: this is the default."}]


async def test_page_loads_only_own_resources(cluster: Cluster):
    app = dashboard(cluster)
    links: list[str] = []

    class Links(HTMLParser):
        def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
            assert not any(name.startswith("on") or name == "style" for name, _ in attributes)
            links.extend(value or "" for name, value in attributes if name in ("src", "href"))

    async with browser_of(app) as browser:
        page = await browser.get("/")
        Links().feed(page.text)
        files = [await browser.get(f"/{link}") for link in links if link.startswith("dashboard")]
        other = await browser.get("/../dashboard_app.py")

    policy = page.headers["content-security-policy"]
    assert "default-src 'none'" in policy and "unsafe" not in policy and "frame-ancestors 'none'" in policy
    assert [file.status_code for file in files] == [200, 200]
    assert all(link.startswith(("dashboard.", "#/", "data:,")) for link in links), links
    assert other.status_code == 404


def test_invalid_arguments_are_rejected():
    with pytest.raises(ConfigError, match="login"):
        dashboard(login="ada")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="hosts"):
        dashboard(hosts="shop.example")
