"""A coroutine function is rejected at configuration time if the callback must be synchronous."""

from collections.abc import Callable
from typing import Any

import pytest

from dbgrains import ActorSystem, ActorSystemConfig, ConfigError, OneForOne
from dbgrains.actor.router.strategies import ConsistentHash


async def later(*_: Any) -> Any:
    return None


class Later:
    async def __call__(self, _: Any) -> Any:
        return None


GIVEN: dict[str, Callable[[Any], object]] = {
    "where": lambda function: ActorSystem("test").event_stream.subscribe(int, print, where=function),
    "decider": lambda function: OneForOne(function),
    "key": lambda function: ConsistentHash(function),
    "diagnostics": lambda function: ActorSystemConfig(diagnostics=function),
}


@pytest.mark.parametrize("name", GIVEN)
@pytest.mark.parametrize("function", [later, Later(), "no function"])
async def test_invalid_callback_is_rejected_early(name: str, function: Any):
    with pytest.raises(ConfigError, match=f"^{name}: got "):
        GIVEN[name](function)


@pytest.mark.parametrize("name", GIVEN)
async def test_plain_function_is_accepted(name: str):
    GIVEN[name](lambda _: None)
