"""A class that does not match its .proto service is detected when its kind is created, even inside a factory."""

import functools
import types
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from google.protobuf.wrappers_pb2 import StringValue

from dbgrains import Cluster, ConfigError, SingleNodeIdentityLookup, readonly
from dbgrains.api import generated


class ClockBase(generated.ServiceBase):
    @abstractmethod
    async def reset(self) -> None: ...

    @abstractmethod
    async def set_time(self, request: StringValue) -> StringValue: ...

    @generated.not_overridden
    def set_time_reenter(self, request: StringValue, respond: Any, on_error: Any) -> None: ...

    @abstractmethod
    def ticks(self) -> AsyncIterator[StringValue]: ...


class ClockActor(generated.ServiceActor):
    KIND = "clock"
    BASE = ClockBase
    CONTRACT = generated.contract(
        KIND,
        "Clock",
        generated.rpc(KIND, "Reset", "reset", None, None),
        generated.rpc(KIND, "SetTime", "set_time", StringValue, StringValue),
        generated.rpc(KIND, "Ticks", "ticks", None, StringValue, stream=True),
    )


class ClockClient(generated.ServiceClient):
    __slots__ = ()
    CONTRACT = ClockActor.CONTRACT

    async def set_time(self, text: str) -> str:
        method = self.CONTRACT.methods["set_time"]
        return str((await self._call(method, (StringValue(value=text),), None)).value)


class Good(ClockBase):
    async def reset(self) -> None: ...

    async def set_time(self, request: StringValue) -> StringValue:
        return request

    async def ticks(self) -> AsyncIterator[StringValue]:
        yield StringValue(value="tick")


class Misspelt(Good):
    set_time = ClockBase.set_time

    async def set_tme(self, request: StringValue) -> StringValue:
        return request


class WithoutRequest(Good):
    async def set_time(self) -> StringValue:  # type: ignore[override]
        return StringValue()


class WithRequest(Good):
    async def reset(self, request: object) -> None: ...  # type: ignore[override]


class LaterWithoutRequest(Good):
    def set_time_reenter(self, respond: Any, on_error: Any) -> None: ...  # type: ignore[override]


class NoStream(Good):
    async def ticks(self) -> list[StringValue]:  # type: ignore[override]
        return []


class NeedlessStream(Good):
    async def reset(self) -> AsyncIterator[None]:  # type: ignore[override]
        yield


MISTAKES = [
    (Misspelt, "Misspelt does not implement set_time; rename set_tme to set_time"),
    (WithoutRequest, r"\.py:\d+: WithoutRequest.set_time takes \(self\) .*but its .proto passes \(self, request\)"),
    (WithRequest, r"WithRequest.reset takes \(self, request: .*but its .proto passes \(self\)"),
    (
        LaterWithoutRequest,
        r"LaterWithoutRequest.set_time_reenter takes .*its .proto passes \(self, request, respond, on_error\)",
    ),
    (NoStream, "NoStream.ticks returns once, but its .proto declares a stream; write `yield`"),
    (NeedlessStream, "NeedlessStream.reset contains `yield`, but its .proto declares a single response"),
]

grains = types.SimpleNamespace()


def factories(cls: type[Any]) -> list[Callable[..., Any]]:
    """Return the ways in which users can construct grains of a class."""

    async def later(context: Any) -> Any:
        return cls(context)

    class Maker:
        def __call__(self, context: Any) -> Any:
            return cls(context)

    return [cls, functools.partial(cls), lambda context, identity: cls(context), later, Maker()]


@pytest.mark.parametrize(("cls", "text"), MISTAKES, ids=[cls.__name__ for cls, _ in MISTAKES])
def test_uncallable_method_is_named(cls: type[Any], text: str):
    for factory in factories(cls):
        with pytest.raises(ConfigError, match=f"kind 'clock': .*{text}"):
            ClockActor.kind(factory)


def test_class_is_found_via_module(monkeypatch: pytest.MonkeyPatch):
    module = types.ModuleType("clocks")
    module.Misspelt = Misspelt  # type: ignore[attr-defined]
    monkeypatch.setitem(globals(), "grains", module)

    with pytest.raises(ConfigError, match="Misspelt does not implement set_time"):
        ClockActor.kind(lambda context: grains.Misspelt(context))


def test_factory_may_mention_unused_classes():
    class Common(ClockBase):
        """Has no method yet."""

    class Whole(Good, Common): ...

    for factory in factories(Good):
        ClockActor.kind(factory)
    ClockActor.kind(lambda context: next(cls for cls in Common.__subclasses__())(context))
    assert issubclass(Whole, Common)


async def test_class_with_sync_methods_works_as_kind():
    class Plain(Good):
        def set_time(self, request: StringValue) -> Any:
            return request

    async with Cluster(name="case", lookup=SingleNodeIdentityLookup(), kinds=[Plain]) as cluster:
        assert await ClockClient(cluster, "wall").set_time("noon") == "noon"


def test_function_is_rejected_as_cluster():
    with pytest.raises(ConfigError, match=r"ClockClient: got the function .*; expected a cluster, or a context"):
        ClockClient(test_function_is_rejected_as_cluster, "wall")  # type: ignore[arg-type]


def test_decorator_that_the_proto_lacks_is_rejected_with_the_class():
    with pytest.raises(ConfigError, match=r"Clock.reset: @readonly has no effect here: .*\.proto file"):

        class Clock(Good):
            @readonly
            async def reset(self) -> None: ...
