"""The schema record of 0.8.0, and members of that release with the current record and commands."""

import json

import pytest
import redis

from tests.released.packages import environment_of, unpack
from tests.released.programs._migrations import application

pytestmark = [pytest.mark.multiprocess, pytest.mark.thorough, pytest.mark.timeout(240)]

SOURCE = """
    class Level(enum.Enum):
        {levels}

    class Address(BaseModel):
        {zip}: str = ""
        owner: "Customer | None" = None

    class Customer(BaseModel):
        level: Level = Level.LOW
        billing: Address | None = None
        shipping: list[Address] = []
        referrer: "Customer | None" = None

    def to_cents(dollars: int) -> int:
        return 100 * dollars

    class Account(Grain, transactional=True):
        customer = State(Customer)
        limit = State(int, default={limit})
        paid = StateMap(str, int{options})

        async def fill(self) -> None:
            self.customer.value = Customer(billing=Address({zip}="0150"), shipping=[Address({zip}="0151")])
            await self.paid.put("first", 5)

        async def move(self, target: Address) -> None: ...

        async def merge(self, target: Customer) -> None: ...
"""


MANY_TYPES = """
    import collections, datetime, decimal, typing, uuid
    from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, TypeVar
    import msgspec
    from pydantic import AliasChoices, AliasPath, AnyUrl, Field, RootModel, SecretStr, create_model
    from typing_extensions import TypedDict
    from dbgrains import StateList, workflow

    T = TypeVar("T")

    class Color(enum.Enum):
        RED = "r\\u00f8d"
        PAIR = (1, 2)

    class Point(NamedTuple):
        x: float = 0.0
        y: decimal.Decimal = decimal.Decimal(1)

    class Options(TypedDict):
        size: int
        label: NotRequired[str]

    class Cat(msgspec.Struct, tag=True, omit_defaults=True, rename="camel"):
        lives_left: Annotated[int, msgspec.Meta(ge=0)] = 9

    class Dog(msgspec.Struct, tag=True, array_like=True):
        tricks: list[str] = []

    @dataclass
    class Tree:
        children: "list[Tree]" = field(default_factory=list)
        weight: Annotated[int, Field(gt=0)] = 1
        password: str = field(default="secret", repr=False)

    class Nested(RootModel["list[Nested] | int"]): ...

    class Box(BaseModel, Generic[T]):
        item: T | None = None

    class Profile(BaseModel):
        id: uuid.UUID = Field(default_factory=uuid.uuid4)
        name: str | None = Field("", max_length=9, pattern="^[a-z]*$", validation_alias=AliasChoices("name", "n"))
        first: int = Field(0, validation_alias=AliasPath("numbers", 0))
        token: SecretStr = SecretStr("secret")
        site: AnyUrl | None = None
        mode: Literal["1", 1, "on", True, None] = "on"
        roles: list[str] = Field(default_factory=lambda: ["read"])
        tree: Tree = Tree()
        box: Box[datetime.date] = Box()
        nested: Nested | None = None
        credits: int = {credits}

    Linked = create_model("Linked", size=(int, 0))
    for level in range(6):  # more objects than 0.8.0 describes
        Linked = create_model(f"Linked{{level}}", **dict.fromkeys("abc", (Linked | None, None)))

    class Zoo(Grain, transactional=True):
        profile = State(Profile)
        color = State(Color, default=Color.RED)
        pets = StateList(tuple[Cat, Dog], maxlen=5)
        trees = StateMap(uuid.UUID, list[Tree], version=3, upgrade={{2: lambda old: old}})
        linked = State(Linked | None, default=None, name="links")
        blob = State(bytes, default=b"")
        mixed = State(dict[str, tuple[Point, frozenset[int], Any, None]], default_factory=dict)

        async def fill(self) -> None: ...

        async def plant(self, tree: Tree, options: Options, key: SecretStr = "k", *, n: int = 2) -> None: ...

        @workflow
        async def grow(self, trees: list[Tree], every: datetime.timedelta = datetime.timedelta(days=1)) -> None: ...
"""


def release(levels="LOW = 1; HIGH = 2", zip="zip", limit=100, options=""):
    return SOURCE.format(levels=levels, zip=zip, limit=limit, options=options)


def findings_of(outcome):
    _, result = outcome
    return [(one["name"], one["cause"], one["count"]) for one in result["findings"]]


@pytest.fixture
def old(tmp_path):
    return environment_of(unpack("0.8.0", tmp_path))


@pytest.fixture
def app():
    with application() as app:
        yield app


def test_findings_and_acceptance_outlast_the_upgrade_and_its_rollback(app, old):
    edited = release(levels="LOW = 2; HIGH = 1", zip="postcode", limit=5)
    app.start(release(), fills="ada", environment=old)
    app.migrate(edited, "--accept", "account.limit", "--accept", "account.customer.billing.zip", environment=old)
    expected = [("account.customer.level", "reinterpreted", 1), ("account.customer.shipping[].zip", "renamed", 1)]
    old_warnings = app.start(edited, environment=old)

    assert findings_of(app.migrate(edited, "--check", environment=old)) == expected
    assert findings_of(app.migrate(edited, "--check")) == expected
    assert not [line for line in app.start(edited) if "account.limit" in line or "customer.billing.zip" in line]
    assert findings_of(app.migrate(edited, "--check")) == expected
    assert len(app.start(edited, environment=old)) == len(old_warnings)


def test_unchanged_and_rolled_back_code_is_silent_after_the_upgrade(app, old):
    for source in (release(), release(limit=5), release()):
        app.start(source, fills="ada", environment=old)

    assert app.start(release()) == []
    assert findings_of(app.migrate(release(), "--check")) == []


def test_edit_during_a_rollback_is_reported_after_the_second_upgrade(app, old):
    app.start(release(), fills="ada", environment=old)
    app.start(release())
    app.start(release(limit=5), environment=old)

    assert findings_of(app.migrate(release(limit=5), "--check")) == [("account.limit", "default", 1)]


def test_migration_through_an_old_member(app, old):
    upgraded, cleaned = release(options=", upgrade=to_cents"), release(options=", version=2")
    app.start(release(), fills="ada", environment=old)

    with app.running(upgraded, environment=old), redis.from_url(app.url) as client:
        assert is_rejected(app.migrate(release(options=", upgrade=to_cents", limit=5), "--yes"))
        code, result = app.migrate(upgraded, "--yes")
        assert (code, result["writes"], result["obsolete_upgrades"]) == (0, 1, {"account.paid": 2})
        assert any(name.startswith(b"schema ") for name in client.hkeys("{dg:shop:dbgrains.schema}"))

    assert app.start(cleaned) == []
    assert app.migrate(cleaned)[0] == 0
    with redis.from_url(app.url) as client:
        assert not any(name.startswith(b"schema ") for name in client.hkeys("{dg:shop:dbgrains.schema}"))
    assert app.start(cleaned, environment=old) == []


def is_rejected(outcome):
    code, result = outcome
    return code == 2 and "different code" in result["error"]["text"]


def test_old_command_migrates_through_a_current_member(app, old):
    upgraded, cleaned = release(options=", upgrade=to_cents"), release(options=", version=2")
    app.start(release(), fills="ada", environment=old)

    with app.running(upgraded):
        assert is_rejected(app.migrate(release(options=", upgrade=to_cents", zip="postcode"), "--yes", environment=old))
        code, result = app.migrate(upgraded, "--yes", environment=old)
        assert (code, result["writes"], result["obsolete_upgrades"]) == (0, 1, {"account.paid": 2})

    assert findings_of(app.migrate(cleaned, "--check")) == []
    assert json.loads(app.state(cleaned, "get", "account/ada")[1])["state"]["paid"] == {"first": 500}
    assert app.migrate(upgraded, "--yes")[0] == 0  # only the current command retires the schemas of the current record
    assert app.start(cleaned) == []


def test_both_commands_compare_all_types_in_a_mixed_cluster(app, old):
    deployed, edited = MANY_TYPES.format(credits=1), MANY_TYPES.format(credits=2)
    settings = ["--accept-setting", "zoo.profile.credits", "--accept-setting", "zoo.profile"]

    with app.running(deployed, environment=old), app.running(deployed):
        for release_of_command in (old, None):
            assert is_rejected(app.migrate(edited, "--yes", environment=release_of_command))
            code, result = app.migrate(deployed, "--yes", environment=release_of_command)
            assert (code, result.get("unchecked"), "erased" in result) == (0, [], False), result
        for release_of_command in (old, None):
            assert app.migrate(edited, "--yes", *settings, environment=release_of_command)[0] == 0


def test_put_through_an_old_member(app, old):
    app.start(release(), fills="ada", environment=old)
    lines = [app.state(release(), "get", "account/ada", environment=one)[1] for one in (None, old)]

    with app.running(release(), fills="ada", environment=old):  # the same values, in another write
        assert app.state(release(), "put", "-", given=lines[0].replace(": 100", ": 7")) == (
            0,
            "1 changed, 0 unchanged\n",
        )
        assert app.state(release(), "put", "-", given=lines[1].replace(": 100", ": 8"))[0] == 1

    assert json.loads(app.state(release(), "get", "account/ada")[1])["state"]["limit"] == 7
