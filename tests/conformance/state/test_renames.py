"""A deployment that renames stored things is reported once, with a fix that works. Other changes are not reported."""

from __future__ import annotations

import uuid
from dataclasses import field, make_dataclass
from types import new_class

import msgspec
import pydantic
import pytest
from structlog.testing import capture_logs

from dbgrains import (
    ActivationFailedError,
    Cluster,
    ClusterConfig,
    DbIdentityLookup,
    Grain,
    InMemoryAgent,
    InMemoryProvider,
    LeaseConfig,
    PostgresStateStore,
    RedisIdentityStorage,
    SingleNodeIdentityLookup,
    State,
    StateList,
    StateMap,
)
from dbgrains.testing.redis_server import EmbeddedRedis


def grain(kind="wallet", saves=None, **states):
    """A grain class with these state attributes. `write` stores `saves`, and `read` returns the state as text."""

    async def write(self) -> None:
        for name, value in saves.items():
            state = getattr(self, name)
            if isinstance(states[name], StateMap):
                await state.put("key", value)
            else:
                await (state.save(value) if isinstance(states[name], State) else state.append(value))

    async def read(self, name: str) -> str:
        state = getattr(self, name)
        if isinstance(states[name], StateMap):
            return str(await state.get("key"))
        return str(state.value if isinstance(states[name], State) else next(iter(state), None))

    members = {"write": write, "read": read, "__module__": __name__, **states}
    return new_class(
        kind.title(), (Grain,), {"kind": kind, "transactional": False}, lambda namespace: namespace.update(members)
    )


@pytest.fixture
def new_cluster(request):
    """Creates clusters that share one database: in memory, unless the test is parametrized."""
    name, database = f"renames-{uuid.uuid4().hex[:8]}", getattr(request, "param", "memory")
    if database == "redis":
        server = EmbeddedRedis()  # a kind is sampled, so other tests' keys must not crowd it out
        request.addfinalizer(server.close)
        server.start()
        url = server.url
        config = ClusterConfig(lease=LeaseConfig.fast())
        return lambda *kinds: Cluster(
            name, kinds=kinds, lookup=DbIdentityLookup(RedisIdentityStorage(url)), config=config
        )
    if database == "postgres":
        dsn = request.getfixturevalue("postgres").dsn
        return lambda *kinds: Cluster(name, kinds=kinds, extensions=[PostgresStateStore(dsn)])
    agent = InMemoryAgent()
    return lambda *kinds: Cluster(
        name, kinds=kinds, provider=InMemoryProvider(agent), lookup=SingleNodeIdentityLookup()
    )


async def store(new_cluster, cls):
    async with new_cluster(cls) as cluster:
        for identity in ("ada", "bob"):
            await cluster.grain(cls, identity).write()


async def deploy(new_cluster, cls, name, *other_kinds):
    """Read one attribute of two grains. Returns its value, and the warnings about stored data."""
    with capture_logs() as logs:
        async with new_cluster(cls, *other_kinds) as cluster:
            (value,) = {await cluster.grain(cls, identity).read(name) for identity in ("ada", "bob")}
    return value, [line for line in logs if line["log_level"] == "warning" and "stored" in line]


FORMS = {
    "State": lambda **options: State(int, **options),
    "StateMap": lambda **options: StateMap(str, int, **options),
    "StateList": lambda **options: StateList(int, maxlen=5, **options),
}


@pytest.mark.slow
@pytest.mark.parametrize("new_cluster", ["memory", "redis", "postgres"], indirect=True)
async def test_renamed_attribute_is_reported_and_restorable(new_cluster):
    for form, declare in FORMS.items():
        await store(new_cluster, grain(form.lower(), {"balance": 500}, balance=declare()))
        renamed, fixed = grain(form.lower(), credits=declare()), grain(form.lower(), credits=declare(name="balance"))

        value, (warning,) = await deploy(new_cluster, renamed, "credits")

        assert (value, warning["stored"], warning["help"]) == ("None", "balance", "declare it with name='balance'")
        assert await deploy(new_cluster, fixed, "credits") == ("500", [])


async def test_one_rename_among_several_is_reported(new_cluster):
    await store(new_cluster, grain(saves={"owner": "ada", "balance": 5}, owner=State(str), balance=State(int)))

    _, (warning,) = await deploy(new_cluster, grain(owner=State(str), credits=State(int), note=State(str)), "credits")

    assert (warning["stored"], warning["declared"]) == ("balance", "Wallet.credits")


@pytest.mark.parametrize(("before", "after"), [("State", "StateList"), ("StateMap", "State")])
async def test_value_to_collection_change_is_reported(new_cluster, before, after):
    await store(new_cluster, grain(saves={"items": 5}, items=FORMS[before]()))

    _, (warning,) = await deploy(new_cluster, grain(items=FORMS[after]()), "items")

    assert "stored in another form" in warning["event"]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("change", ["added", "removed", "removed, and another type added"])
async def test_added_or_removed_attribute_is_not_reported(new_cluster, form, change):
    await store(new_cluster, grain(saves={"owner": "ada", "old": 5}, owner=State(str), old=FORMS[form]()))
    states = {
        "added": {"old": FORMS[form](), "new": FORMS[form]()},
        "removed": {},
        "removed, and another type added": {"note": State(str), "notes": StateMap(str, str)},
    }[change]

    assert await deploy(new_cluster, grain(owner=State(str), **states), "owner") == ("ada", [])


def dataclass_with(**defaults):
    return make_dataclass("Message", [(name, type(one), field(default=one)) for name, one in defaults.items()])


def struct_with(**defaults):
    return msgspec.defstruct(
        "Message", [(name, type(one), one) for name, one in defaults.items()], tag=True, omit_defaults=True
    )


def model_with(**defaults):
    return pydantic.create_model("Message", **{name: (type(one), one) for name, one in defaults.items()})


@pytest.mark.slow
@pytest.mark.parametrize("class_with", [dataclass_with, struct_with, model_with])
@pytest.mark.parametrize(
    "declare",
    [State, lambda cls, **more: StateMap(str, cls, **more), lambda cls, **more: StateList(cls, maxlen=5, **more)],
)
async def test_renamed_field_is_reported_and_upgradable(new_cluster, class_with, declare):
    old, new = class_with(role="", words=""), class_with(role="", content="")
    await store(new_cluster, grain(saves={"last": old(role="user", words="hello")}, last=declare(old)))

    _, (warning,) = await deploy(new_cluster, grain(last=declare(new)), "last")
    fixed = grain(last=declare(new, upgrade=lambda stored: {**stored, "content": stored["words"]}))

    assert (warning["stored"], warning["declared"], "upgrade=" in warning["help"]) == ("words", "content", True)
    assert await deploy(new_cluster, fixed, "last") == (str(new(role="user", content="hello")), [])


@pytest.mark.parametrize("class_with", [dataclass_with, struct_with, model_with])
@pytest.mark.parametrize(
    ("fields", "is_reported"),
    [
        ({"role": "", "words": "", "likes": 0}, False),
        ({"role": ""}, False),
        ({"role": "", "likes": 0}, False),
        ({"role": "", "content": ""}, True),
        ({"likes": 0}, True),
    ],
)
async def test_nested_objects_report_only_renames(new_cluster, class_with, fields, is_reported):
    old, new = class_with(role="", words=""), class_with(**fields)
    await store(
        new_cluster, grain(saves={"all": {"a": [old(role="user", words="hello")]}}, all=State(dict[str, list[old]]))
    )

    _, warnings = await deploy(new_cluster, grain(all=State(dict[str, list[new]])), "all")

    assert len(warnings) == is_reported


@pytest.mark.parametrize("alias", ["A1", pydantic.AliasChoices("A0", "A1"), pydantic.AliasPath("A1")])
async def test_unchanged_aliases_are_not_reported(new_cluster, alias):
    class Model(pydantic.BaseModel):
        amount: int = pydantic.Field(0, validation_alias=alias, serialization_alias="A1")

    await store(new_cluster, grain(saves={"last": Model(A1=5)}, last=State(Model)))

    assert await deploy(new_cluster, grain(last=State(Model)), "last") == ("amount=5", [])


async def test_renamed_union_member_is_explained(new_cluster):
    card, cash, coins = (msgspec.defstruct(name, [], tag=True) for name in ("Card", "Cash", "Coins"))
    await store(new_cluster, grain(saves={"way": cash()}, way=State(card | cash)))

    with pytest.raises(ActivationFailedError, match="upgrade="):
        await deploy(new_cluster, grain(way=State(card | coins)), "way")


@pytest.mark.slow
@pytest.mark.parametrize("new_cluster", ["redis", "postgres"], indirect=True)
async def test_renamed_kind_is_reported_but_not_new_kind(new_cluster):
    wallet = grain("wallet", {"balance": 500}, balance=State(int))
    await store(new_cluster, wallet)
    purse = grain("purse", balance=State(int))

    _, (warning,) = await deploy(new_cluster, purse, "balance")

    assert "class Purse(Grain, kind='wallet')" in warning["help"]
    assert await deploy(new_cluster, purse, "balance", wallet) == ("None", [])
    assert await deploy(new_cluster, grain("visit", pages=State(int)), "pages") == ("None", [])
