"""Behavior without a system. `test_middleware_in_actors` tests it in actors."""

from typing import Any

import pytest

from dbgrains.actor.behavior import Behavior


def off(context: Any) -> object:
    return "off"


def on(context: Any) -> object:
    return "on"


async def broken(context: Any) -> object:
    return "broken"


CONTEXT: Any = None


def test_become_replaces_and_stacking_is_undoable() -> None:
    behavior = Behavior(off)
    assert behavior(CONTEXT) == "off"

    behavior.become(on)
    assert behavior(CONTEXT) == "on"

    behavior.become_stacked(off)
    behavior.become_stacked(on)
    behavior.unbecome_stacked()
    assert behavior(CONTEXT) == "off"

    behavior.unbecome_stacked()
    assert behavior(CONTEXT) == "on"


def test_stack_underflow_is_rejected() -> None:
    behavior = Behavior(off)
    behavior.become_stacked(on)
    behavior.become(on)

    with pytest.raises(RuntimeError, match="on has no previous handler"):
        behavior.unbecome_stacked()

    assert behavior(CONTEXT) == "on"


async def test_receive_accepts_sync_and_async_handlers() -> None:
    behavior = Behavior(off)
    assert await behavior.receive(CONTEXT) == "off"

    behavior.become(broken)

    assert await behavior.receive(CONTEXT) == "broken"


def test_repr_lists_current_handler_last() -> None:
    behavior = Behavior(off)
    behavior.become_stacked(on)

    assert repr(behavior) == "Behavior(off > on)"
