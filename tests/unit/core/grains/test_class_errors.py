"""Errors in a grain class are reported at definition time, with their location and a fix."""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, Generic, TypeVar

import pydantic
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    InvalidIdentityError,
    SingleNodeIdentityLookup,
    idempotent,
    oneway,
    readonly,
    reentrant,
)
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.core.grains.contract_reader import snake_case
from dbgrains.remote.serializer import Serializers

HERE = Path(__file__).name


@dataclass
class Dog:
    name: str


@dataclass
class Cat:
    name: str


def define(body: str, **names: Any) -> type[Grain]:
    """Define a class `Cart` with this body, as if in a separate module."""
    module = ModuleType("shop_of_a_test")
    sys.modules[module.__name__] = module
    vars(module).update(
        Grain=Grain,
        oneway=oneway,
        readonly=readonly,
        reentrant=reentrant,
        idempotent=idempotent,
        AsyncIterator=AsyncIterator,
        cache=functools.cache,
        cached_property=functools.cached_property,
        Dog=Dog,
        Cat=Cat,
        **names,
    )
    try:
        source = "from __future__ import annotations\n\nclass Cart(Grain):\n" + body
        exec(compile(source, "shop/carts.py", "exec"), vars(module))
        cart: type[Grain] = module.Cart
        return cart
    finally:
        del sys.modules[module.__name__]


T = TypeVar("T")
U = TypeVar("U")
MISTAKES: list[tuple[str, str]] = [
    ("    def add(self, sku: str) -> int: ...\n", "carts.py:4: Cart.add: it is not async. Write `async def`"),
    (
        "    async def add(self, sku) -> int: ...\n",
        "carts.py:4: Cart.add: parameter 'sku' has no annotation; write `sku: str`",
    ),
    ("    async def add(self, sku: str): ...\n", "carts.py:4: Cart.add: its result has no annotation; write `-> None`"),
    ("    async def add(self, *skus: str) -> int: ...\n", "Cart.add: *skus: 'str' cannot be sent; name each argument"),
    (
        "    async def add(self, **skus: str) -> int: ...\n",
        "Cart.add: **skus: 'str' cannot be sent; name each argument",
    ),
    ("    async def add() -> int: ...\n", "Cart.add: it has no `self`"),
    (
        "    async def add(self, sku: complex) -> int: ...\n",
        "Cart.add: parameter 'sku': complex cannot be encoded. Use plain types",
    ),
    ("    async def add(self, sku: list[object]) -> int: ...\n", "parameter 'sku': object cannot be encoded"),
    ("    async def add(self) -> Grain: ...\n", "Cart.add: the result: Grain cannot be encoded"),
    (
        "    async def add(self, count: int = None) -> int: ...\n",
        "parameter 'count': its default None does not match its annotation",
    ),
    (
        "    async def kind(self) -> int: ...\n",
        "Cart.kind: Grain already has an attribute of that name; rename it",
    ),
    ("    async def context(self) -> int: ...\n", "Cart.context: Grain already has an attribute of that name"),
    ("    on_started = 5\n", "Cart.on_started: this is the name of a hook; expected `async def on_started(self, ...)`"),
    (
        "    @oneway\n    async def add(self) -> int: ...\n",
        "Cart.add: a @oneway method returns nothing: annotate it `-> None`",
    ),
    (
        "    @readonly\n    @reentrant\n    async def add(self) -> int: ...\n",
        "Cart.add: it is @readonly and @reentrant",
    ),
    (
        "    @idempotent\n    async def all(self) -> AsyncIterator[int]:\n        yield 1\n",
        "Cart.all: a stream is never retried: remove @idempotent",
    ),
    (
        "    async def add(self) -> int:\n        yield 1\n",
        "Cart.add: it is an async generator: annotate it `-> AsyncIterator[...]`",
    ),
    (
        "    async def add(self) -> AsyncIterator[int]: ...\n",
        "it returns a stream, so it must be an async generator: use `yield`",
    ),
    (
        "    async def add(self) -> AsyncIterator:\n        yield 1\n",
        "Cart.add: it is an async generator: annotate it `-> AsyncIterator[...]`",
    ),
    *(
        (
            f"    @{mark}\n    {kind}def add(self) -> int: ...\n",
            "Cart.add: only `async def` methods can be called; start",
        )
        for mark in ("property", "classmethod", "staticmethod", "cache", "cached_property")
        for kind in ("", "async ")
    ),
    (
        "    async def add(self, item: Dog | Cat) -> int: ...\n",
        "The union is ambiguous: use msgspec Structs",
    ),
    (
        "    async def add(self, sku: 1 / 0) -> int: ...\n",
        "Cart.add: its annotations cannot be read: ZeroDivisionError",
    ),
]


@pytest.mark.parametrize(("body", "text"), MISTAKES, ids=[text[:60] for _, text in MISTAKES])
def test_error_names_its_location(body: str, text: str):
    with pytest.raises(ConfigError, match=re.escape(text)):
        define(body)


def test_undefined_name_is_reported_on_use():
    cart = define("    async def add(self, sku: Sku) -> int: ...\n")

    with pytest.raises(ConfigError, match="an annotation of Cart names 'Sku', which does not exist"):
        cart.cluster_kind()


LATE_MODULE = """
from __future__ import annotations
from dataclasses import dataclass
from dbgrains import Grain

class Early(Grain):
    async def give(self, late: Late) -> Late:
        return late

@dataclass
class Late:
    text: str
"""


def test_forward_references_resolve(monkeypatch: pytest.MonkeyPatch):
    module = ModuleType("late_module_of_a_test")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(LATE_MODULE, vars(module))

    assert list(module.Early.contract().methods) == ["give"]


def test_local_types_are_found():
    class Word(str):
        __slots__ = ()

    Alias = list[int]  # noqa: N806

    class Local(Grain):
        async def take(self, numbers: Alias) -> Alias:
            return numbers

    assert list(Local.contract().methods) == ["take"]
    assert Word("x") == "x"


def test_only_public_methods_are_exposed():
    class Helpful(Grain):
        limit = 5

        async def ask(self) -> int:
            return self._helper()

        def _helper(self) -> int:
            return self.limit

        @property
        def _size(self) -> int:
            return 1

        @staticmethod
        def _twice(number: int) -> int:
            return 2 * number

    assert list(Helpful.contract().methods) == ["ask"]


def test_grain_class_inherits_methods():
    class Animal(Grain):
        async def name(self) -> str:
            return "animal"

        @readonly
        async def legs(self) -> int:
            return 4

    class Dog(Animal):
        async def name(self) -> str:
            return "dog"

    contract = Dog.contract()

    assert contract.kind == "dog"
    assert set(contract.methods) == {"name", "legs"}
    assert contract.methods["legs"].mode.value == "shared"


def test_class_may_be_generic_until_used():
    class Store(Grain, Generic[T]):
        async def put(self, item: T, others: list[T] | None = None) -> T:
            return item

    class Pairs(Store[dict[str, T]], Generic[T, U]):
        async def both(self, one: T, other: U) -> None: ...

    class Dogs(Pairs[Dog, int]):
        pass

    put, both = Dogs.contract().methods["put"].arguments, Dogs.contract().methods["both"].arguments
    assert isinstance(put, TypedArguments)
    assert isinstance(both, TypedArguments)
    assert [p.annotation for p in (*put.parameters, *both.parameters)] == [
        dict[str, Dog],
        list[dict[str, Dog]] | None,
        Dog,
        int,
    ]
    for cls, variable in ((Store, "~T"), (Pairs, "~T")):
        with pytest.raises(ConfigError, match=f"{cls.__name__} the type variable {variable} has no type; use a sub"):
            cls.contract()


@pytest.mark.parametrize(
    ("name", "kind"),
    [("Cart", "cart"), ("ShoppingCart", "shopping_cart"), ("HTTPServer", "http_server"), ("X2Y", "x2_y")],
)
def test_kind_defaults_to_snake_case_name(name: str, kind: str):
    assert snake_case(name) == kind


def test_kind_can_be_chosen():
    class Cart(Grain, kind="trolley"):
        async def ask(self) -> int:
            return 1

    assert Cart.contract().kind == "trolley"
    with pytest.raises(InvalidIdentityError, match="kind: got ''"):
        type("Nameless", (Grain,), {}, kind="")
    assert Cart.kind(idle_timeout_s=5.0).idle_timeout_s == 5.0
    with pytest.raises(ConfigError, match=r"kind 'trolley': .*unexpected keyword argument 'idle'"):
        Cart.kind(idle=5)


def test_duplicate_kind_is_rejected():
    class One(Grain, kind="cart"):
        async def ask(self) -> int:
            return 1

    class Two(Grain, kind="cart"):
        async def ask(self) -> str:
            return ""

    with pytest.raises(
        ConfigError,
        match=r"kind 'cart' is registered twice: \S+\.One and \S+\.Two; give one of them another name, as in `class",
    ):
        Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[One, Two])

    serializers = Serializers()
    One.contract().register(serializers)
    One.contract().register(serializers)
    with pytest.raises(ConfigError, match=r"Two: .* another class in this process already uses the kind 'cart'"):
        Two.contract().register(serializers)


def test_only_grain_class_can_be_called():
    cluster: Any = Cluster(name="shop", lookup=SingleNodeIdentityLookup())

    for wrong in ("cart", object, Grain, object()):
        with pytest.raises(ConfigError):
            cluster.grain(wrong, "1")


def test_wrapped_method_is_inspected():
    def logged(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        async def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
            return await function(self, *args, **kwargs)

        return wrapper

    class Cart(Grain):
        @logged
        async def add(self, sku: str, count: int = 1) -> int:
            return count

    (method,) = Cart.contract().shape.methods
    assert [parameter.name for parameter in method.parameters] == ["sku", "count"]


def test_default_violating_constraint_is_rejected():
    with pytest.raises(ConfigError, match=r"Cart.add: parameter 'count': its default 0 breaks its constraint"):
        define("    async def add(self, count: PositiveInt = 0) -> None: ...\n", PositiveInt=pydantic.PositiveInt)


def test_constraint_that_cannot_be_checked_is_rejected():
    name = Annotated[str, pydantic.Field(pattern="^(?!admin)")]  # pydantic's regular expressions have no look-ahead

    with pytest.raises(ConfigError, match=r"Cart.add: parameter 'name': .* cannot be checked; remove it"):
        define("    async def add(self, name: Name) -> None: ...\n", Name=name)
