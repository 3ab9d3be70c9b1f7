"""Common mistakes get an error or a warning that names the fix."""

import asyncio
import copy
import operator
import socket
from abc import ABC
from collections import defaultdict, deque
from collections.abc import Iterable, Sized
from dataclasses import dataclass
from typing import ClassVar, Final

import httpx
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    DbgrainsError,
    Grain,
    GrainError,
    State,
    WorkflowBlockedError,
    WrongLoopError,
    transaction,
    workflow,
)


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    @transaction
    async def add(self) -> None:
        self.balance.value += 1

    async def read(self) -> int:
        return self.balance.value

    async def pay(self) -> None:
        await self.context.grain(Account, "bob").add()

    @workflow
    async def close(self) -> None: ...


async def error_in_workflow(action):
    class Order(Grain):
        @workflow
        async def place(self) -> None:
            await action(cluster)

    async with Cluster("shop", kinds=[Order, Account]) as cluster:
        with pytest.raises(WorkflowBlockedError) as raised:
            await cluster.grain(Order, "17").place()
    return str(raised.value).splitlines()[0]


@pytest.fixture
async def field():
    account = Account()
    async with Cluster("shop", kinds=[Account.kind(lambda: account)]) as cluster:
        await cluster.grain(Account, "ada").read()
        yield account.balance


@pytest.mark.parametrize(
    ("use", "error"),
    [
        (lambda field: operator.iadd(field, 1), TypeError),
        (lambda field: 1 - field, TypeError),
        (lambda field: field < 1, TypeError),
        (lambda field: field["tea"], TypeError),
        (lambda field: operator.setitem(field, "tea", 1), TypeError),
        (lambda field: "tea" in field, TypeError),
        (len, TypeError),
        (list, TypeError),
        (lambda field: field.append(1), AttributeError),
        (lambda field: field.street, AttributeError),
    ],
)
async def test_state_field_used_as_its_value(use, error, caplog):
    class Forgetful(Account):
        async def misuse(self) -> None:
            use(self.balance)

    async with Cluster("shop", kinds=[Forgetful]) as cluster:
        with pytest.raises(GrainError, match=r"did you forget \.value") as raised:
            await cluster.grain(Forgetful, "ada").misuse()

    assert raised.value.type_name == error.__name__
    assert "did you forget .value" in caplog.text


@pytest.mark.parametrize("method", ["returned", "passed", "saved", "nested"])
async def test_state_field_that_leaves_its_method(method):
    class Forgetful(Account):
        async def returned(self, cents: int = 0) -> int:
            return self.balance

        async def passed(self) -> None:
            await self.context.grain(Forgetful, "bob").returned(self.balance)

        async def saved(self) -> None:
            await self.balance.save(self.balance)

        async def nested(self) -> None:
            await self.context.grain(Forgetful, "bob").returned()

    async with Cluster("shop", kinds=[Forgetful]) as cluster:
        with pytest.raises(DbgrainsError) as raised:
            await getattr(cluster.grain(Forgetful, "ada"), method)()

    assert str(raised.value).count("did you forget .value") == 1


async def test_assignment_without_value_is_rejected_only_for_a_field_of_the_state():
    @dataclass
    class Profile:
        age: int = 0

    class Person(Grain, transactional=True):
        profile = State(Profile, default=Profile())

        async def assign(self, name: str) -> int:
            setattr(self.profile, name, 3)
            return getattr(self.profile, name)

    async with Cluster("shop", kinds=[Person]) as cluster:
        with pytest.raises(GrainError, match=r"Use `self\.profile\.value\.age`") as raised:
            await cluster.grain(Person, "ada").assign("age")

        assert raised.value.type_name == "AttributeError"
        assert await cluster.grain(Person, "ada").assign("cache") == 3


async def test_error_of_the_application_gets_no_hint():
    class Parcel(Account):
        async def insure(self) -> None:
            raise ValueError("DeclaredValue must be positive")

    async with Cluster("shop", kinds=[Parcel]) as cluster:
        with pytest.raises(GrainError) as raised:
            await cluster.grain(Parcel, "17").insure()

    assert raised.value.text == "DeclaredValue must be positive"


async def test_state_field_misused_in_a_hook():
    class Forgetful(Account):
        async def on_started(self) -> None:
            len(self.balance)

    async with Cluster("shop", kinds=[Forgetful]) as cluster:
        with pytest.raises(DbgrainsError, match=r"did you forget \.value"):
            await cluster.grain(Forgetful, "ada").read()


async def test_state_field_remains_an_ordinary_object(field):
    assert type(field).__name__.isidentifier()
    assert not hasattr(field, "append")
    assert not isinstance(field, Iterable | Sized)
    assert copy.copy(field).value == 0


@pytest.mark.parametrize(
    ("method", "error"),
    [("add", TypeError), ("read", AttributeError), ("pay", AttributeError), ("close", AttributeError)],
)
async def test_grain_constructed_directly(method, error):
    with pytest.raises(error, match=r"constructed yourself.*cluster\.grain"):
        await getattr(Account(), method)()


def test_mixin_can_supply_context():
    class FakeContext:
        context = "fake"

    class Tested(Account, FakeContext): ...

    assert Tested().context == "fake"


def test_class_decorators_can_inspect_context():
    @dataclass
    class Priced(Grain):
        context: object
        rate: int

    assert Priced("given", 2).context == "given"
    assert all(hasattr(Account, name) for name in dir(Account))
    assert not hasattr(Account(), "context")


@pytest.mark.gate
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_httpx_in_workflow(host):
    async def post(_):
        async with httpx.AsyncClient(trust_env=False) as client:
            await client.post(f"http://{host}:{server.getsockname()[1]}")

    with socket.create_server(("127.0.0.1", 0)) as server:
        assert "`workflow.step`" in await error_in_workflow(post)


@pytest.mark.parametrize(
    "use",
    [
        lambda cluster: cluster.grain(Account, "ada").read(),
        lambda cluster: cluster.outbox.call(cluster.grain(Account, "ada").add),
        lambda cluster: cluster.publisher().publish("orders", 1),
    ],
)
async def test_global_cluster_in_workflow(use):
    assert "self.context.grain" in await error_in_workflow(use)


def test_second_asyncio_run():
    cluster = Cluster("shop", kinds=[Account])
    asyncio.run(cluster.start_member())

    with pytest.raises(WrongLoopError, match=r"in the same `asyncio\.run`"):
        asyncio.run(cluster.grain(Account, "ada").read())

    asyncio.run(cluster.shutdown())


async def fail_in_nested_groups(_=None):
    async def reserve(sku):
        raise LookupError(f"no {sku}")

    async with asyncio.TaskGroup(), asyncio.TaskGroup() as group:
        group.create_task(reserve("ink"))
        group.create_task(reserve("tea"))


async def test_task_group_in_method():
    class Cart(Grain):
        async def check_out(self) -> None:
            await fail_in_nested_groups()

    async with Cluster("shop", kinds=[Cart]) as cluster:
        with pytest.raises(GrainError, match="LookupError: no ink; LookupError: no tea") as raised:
            await cluster.grain(Cart, "ada").check_out()

    assert raised.value.type_name == "ExceptionGroup"


async def test_task_group_in_workflow():
    assert "LookupError: no ink" in await error_in_workflow(fail_in_nested_groups)


@pytest.mark.parametrize("value", [[], {}, set(), deque(), defaultdict(int), bytearray()])
def test_mutable_class_attribute_is_refused(value):
    with pytest.raises(ConfigError, match=r"Cart\.items: all grains.*State.*__init__.*ClassVar"):

        class Cart(Grain, ABC):
            items = value


def test_deliberate_class_attributes_are_accepted():
    shared = []

    class Cart(Grain, transactional=False):
        __slots__ = shared
        RATES = _LIMITS = __CODES = shared
        seen: ClassVar[list[int]] = shared
        quoted: "ClassVar[list[int]]" = shared
        fixed: Final = shared
        sizes = (1, 2)
        items = State(list[int], default=[])

    class Basket(Cart):
        seen = shared


async def test_on_receive_takes_its_message_by_keyword():
    with pytest.raises(GrainError, match="takes no int"):
        await Account().on_receive(message=1)


@pytest.mark.parametrize("method", ["add", "close", "close.start"])
async def test_forgotten_await_names_method(method):
    async with Cluster("shop", kinds=[Account]) as cluster:
        with pytest.warns(RuntimeWarning, match=f"'account.{method}' was never awaited"):
            operator.attrgetter(method)(cluster.grain(Account, "ada"))()


def test_a_list_in_a_mixin_is_rejected_unless_the_class_declares_it():
    class Recent:
        __DEFAULTS = ["tea"]  # noqa: RUF012
        searches = []  # noqa: RUF012

    with pytest.raises(ConfigError, match=r"Recent\.searches: all grains of .*Session in a process share this list"):

        class Session(Recent, Grain):
            pass

    class Sharing(Recent, Grain):
        searches: ClassVar[list[str]]

    class Storing(Recent, Grain, transactional=True):
        searches = State(list[str], default=[])
