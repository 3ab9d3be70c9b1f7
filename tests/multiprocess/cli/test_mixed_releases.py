"""`migrate` and `state put` between the previous release and the checkout, in both directions."""

import json

import pytest

from tests.multiprocess.cli.application_releases import application
from tests.released.packages import PREVIOUS, environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.thorough, pytest.mark.timeout(240)]

ACCOUNT = """
    class Account(Grain, transactional=True):
        limit = State(int, default=0)
        visits = State(int, default=0)

        async def fill(self) -> None:
            self.limit.value = 100
            self.visits.value += 1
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
    for level in range(6):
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


@pytest.fixture
def old(tmp_path):
    return environment_of(unpack(PREVIOUS, tmp_path))


@pytest.fixture
def app():
    with application() as app:
        yield app


def test_both_commands_compare_all_types_in_a_mixed_cluster(app, old):
    deployed, edited = MANY_TYPES.format(credits=1), MANY_TYPES.format(credits=2)
    settings = ["--accept-setting", "zoo.profile.credits", "--accept-setting", "zoo.profile"]

    with app.running(deployed, environment=old), app.running(deployed):
        for release_of_command in (old, None):
            code, result = app.migrate(edited, "--yes", environment=release_of_command)
            assert (code, "different code" in result["error"]["text"]) == (2, True)
            code, result = app.migrate(deployed, "--yes", environment=release_of_command)
            assert (code, result.get("unchecked")) == (0, []), result
        for release_of_command in (old, None):
            assert app.migrate(edited, "--yes", *settings, environment=release_of_command)[0] == 0


@pytest.mark.parametrize("older", ["member", "command"])
def test_put_through_a_member_of_the_other_release(app, old, older):
    member, command = (old, None) if older == "member" else (None, old)

    with app.running(ACCOUNT, fills="ada", environment=member):
        line = app.state(ACCOUNT, "get", "account/ada", environment=member)[1]
        put = app.state(ACCOUNT, "put", "-", given=line.replace(": 100", ": 7"), environment=command)

    assert put == (0, "1 changed, 0 unchanged\n")
    assert json.loads(app.state(ACCOUNT, "get", "account/ada")[1])["state"] == {"limit": 7, "visits": 1}
