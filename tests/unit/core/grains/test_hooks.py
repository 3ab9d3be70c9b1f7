"""Grain hooks may be synchronous. A hook that would never be called is reported at definition time."""

import asyncio
import warnings
from typing import Any

import pytest

from dbgrains import Cluster, ConfigError, Grain, SingleNodeIdentityLookup
from dbgrains.api.generated import ServiceBase


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("on_start", "on_started"),
        ("on_strated", "on_started"),
        ("onstarted", "on_started"),
        ("on_activate", "on_started"),
        ("on_stoping", "on_stopping"),
        ("on_stop", "on_stopping"),
        ("on_deactivate", "on_stopping"),
    ],
)
@pytest.mark.parametrize("base", [Grain, ServiceBase])
def test_misspelt_hook_warns(name: str, meant: str, base: type):
    async def hook(self: Any) -> None: ...

    with pytest.warns(
        UserWarning, match=rf"Cart\.{name}: dbgrains never calls this method; did you mean `{meant}`\?"
    ) as warned:
        type("Cart", (base,), {name: hook, "__module__": __name__})

    assert (warned[0].filename, warned[0].lineno) == (__file__, hook.__code__.co_firstlineno)


def test_public_methods_may_resemble_hooks():
    class Player(Grain):
        async def on_start(self, song: str) -> None: ...
        async def on_stored(self) -> None: ...
        async def on_created(self) -> None: ...
        async def online(self) -> bool:
            return True

    assert len(Player.contract().methods) == 4


def test_fatal_hook_signature_is_rejected():
    with pytest.raises(
        ConfigError, match=r"\.py:\d+: .*Cart\.on_started: .* with no arguments, but it is defined as \(self, context"
    ):

        class Cart(Grain):
            async def on_started(self, context: object) -> None: ...

    with pytest.raises(ConfigError, match=r"Basket\.on_stopping: .* with no arguments"):

        class Basket(ServiceBase):
            async def on_stopping(self, context: object) -> None: ...

    with pytest.raises(ConfigError, match=r"on_started: .*contains `yield`, so calling it handles nothing"):

        class Generator(ServiceBase):
            async def on_started(self) -> Any:
                yield


async def test_hooks_may_be_plain_functions():
    said: list[str] = []

    class Cart(Grain):
        def on_started(self) -> Any:
            said.append("started")

        def on_stopping(self) -> Any:
            return self._save()

        def on_stopped(self) -> Any:
            said.append("stopped")

        def on_receive(self, message: Any) -> Any:
            return message * 2

        async def ask(self) -> int:
            return 1

        async def _save(self) -> None:
            await asyncio.sleep(0)
            said.append("saved")

    async with Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Cart]) as cluster:
        assert await cluster.grain(Cart, "c").ask() == 1
        assert await cluster.request("c", "cart", 21) == 42

    assert said == ["started", "saved", "stopped"]


def test_subclass_does_not_repeat_base_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")

        class Base(Grain):
            async def on_start(self) -> None: ...

    class Cart(Base):
        async def on_start(self) -> None: ...

    assert "on_start" in Cart.contract().methods


async def test_on_receive_gets_copy():
    class Box(Grain):
        async def on_receive(self, message: list[int]) -> int:
            message.append(2)
            return len(message)

    sent = [1]
    async with Cluster("test", kinds=[Box], lookup=SingleNodeIdentityLookup()) as cluster:
        for _ in range(2):  # the second call finds the grain active
            assert await cluster.request("a", "box", sent) == 2

    assert sent == [1]
