"""What operators see of the secrets in a run, a job and a reminder."""

from dataclasses import dataclass, field
from typing import Annotated

import httpx
import pytest
from pydantic import BaseModel, Field, SecretStr
from typing_extensions import TypedDict

from dbgrains import Cluster, ConfigError, Grain, workflow
from dbgrains.asgi import dashboard
from tests.support.waiting import until

SECRET = "made-up-password"
STARS = "**********"
HIDDEN = "(not shown)"
UNTYPED = "(not shown: the current code has no matching type)"

logins = []


class Login(BaseModel):
    user: str
    password: SecretStr


@dataclass
class Card:
    holder: str
    number: str = field(repr=False)


class Session(TypedDict):
    user: str
    token: Annotated[str, Field(repr=False)]


async def log_in() -> Login:
    logins.append(None)
    return Login(user="ada", password=SecretStr(SECRET))


async def open_session() -> Session:
    return {"user": "ada", "token": SECRET}


async def fail(login: Login) -> None:
    Login.model_validate({"password": login.password.get_secret_value()})


class Signup(Grain):
    async def card(self) -> Card:
        return Card("ada", SECRET)

    async def store(self, login: Login) -> None:
        await fail(login)

    @workflow
    async def confirm(self, user: str, password: SecretStr) -> Login:
        login = await workflow.step("login", log_in)
        login.user = SECRET  # what the method does later is no part of the result
        await workflow.step("session", open_session)
        await self.card()
        return await workflow.wait("login", Login)

    @workflow
    async def collect(self) -> list[str]:
        await workflow.wait("any")
        await workflow.wait("dict", dict)
        return [login.user for login in (await workflow.wait("logins", dict[str, Login])).values()]

    @workflow
    async def check(self, login: Login) -> None:
        await workflow.options(attempts=1).step("fail", fail, login)


@pytest.fixture
async def cluster():
    logins.clear()
    async with Cluster("shop", kinds=[Signup]) as cluster:
        yield cluster


async def page(cluster, path, name=""):
    transport = httpx.ASGITransport(dashboard(cluster, login=lambda _: "grace", states=True))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        response = (await client.get(f"/api/{path}", params={"name": name})).raise_for_status()
    assert SECRET not in response.text
    return response.json()


def values_in(run):
    return {row["name"]: row["value"] for row in run["rows"] if row["type"] != "wait"}


async def finished_run(cluster):
    run = await cluster.grain(Signup, "ada").confirm.start("ada", SecretStr(SECRET))
    await run.signal("undeclared", SECRET)
    await run.signal("login", Login(user="bob", password=SecretStr(SECRET)))
    await run.result()
    return run


async def test_values_of_a_run_are_masked_like_state(cluster):
    run = await finished_run(cluster)

    shown = await page(cluster, "run", run.id)

    assert shown["arguments"] == {"user": "ada", "password": STARS}
    assert shown["result"] == {"user": "bob", "password": STARS}
    assert {(row["type"], row["name"]): row["value"] for row in shown["rows"] if row["type"] != "wait"} == {
        ("step", "login"): {"user": "ada", "password": STARS},
        ("step", "session"): {"user": "ada", "token": HIDDEN},
        ("call", "signup/ada.card"): {"holder": "ada", "number": HIDDEN},
        ("signal", "login"): {"user": "bob", "password": STARS},
        ("signal", "undeclared"): UNTYPED,
    }
    assert len(logins) == 1


async def test_signal_for_an_untyped_wait_is_hidden(cluster):
    run, login = await cluster.grain(Signup, "ada").collect.start(), Login(user="bob", password=SecretStr(SECRET))
    with pytest.raises(ConfigError, match="would arrive as clear text"):
        await run.signal("dict", login.model_dump())

    for name, value in (("any", login), ("dict", login), ("logins", {"a": login})):
        await run.signal(name, value)

    assert await run.result() == ["bob"]
    assert values_in(await page(cluster, "run", run.id)) == {
        "any": UNTYPED,
        "dict": UNTYPED,
        "logins": {"a": {"user": "bob", "password": STARS}},
    }


async def test_results_are_hidden_if_the_code_no_longer_has_their_steps(cluster, monkeypatch):
    async def confirm(self, user: str, password: SecretStr) -> Login:
        await workflow.step("other", open_session)

    run = await finished_run(cluster)
    monkeypatch.setattr(Signup, "confirm", confirm)

    assert values_in(await page(cluster, "run", run.id))["session"] == UNTYPED


async def test_error_of_a_run_has_no_secret(cluster):
    run = await cluster.grain(Signup, "ada").check.start(await log_in())

    async def has_failed():
        return (await run.status()).state == "failed"

    await until(has_failed)

    assert "Field required" in (await page(cluster, "run", run.id))["run"]["problem"]


async def test_arguments_of_a_job_are_not_shown(cluster):
    await cluster.outbox.call_later(3600, cluster.grain(Signup, "ada").store, await log_in())

    assert [row["method"] for row in (await page(cluster, "reminders"))["next"]] == ["signup/ada.store"]
    await page(cluster, "grain", "signup/ada")


async def test_error_of_a_job_has_no_secret(cluster):
    await cluster.outbox.call(cluster.grain(Signup, "ada").store, await log_in())

    async def has_failed():
        return "Field required" in str(await page(cluster, "reminders"))

    await until(has_failed)
    await page(cluster, "grain", "signup/ada")
