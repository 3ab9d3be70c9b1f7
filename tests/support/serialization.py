"""Helpers for tests of serialization."""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import pydantic

from dbgrains.serialization import changes
from dbgrains.serialization.messages import message_codec


def model_as_json(model: Any) -> bytes:
    return message_codec(type(model), is_json=True)[0](model)


def model_from_json(cls: Any, payload: bytes) -> Any:
    return message_codec(cls, is_json=True)[1](payload)


def count_calls(work: Callable[[], object]) -> int:
    """The number of Python functions that `work` runs. Unlike a duration, it does not depend on the machine."""
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(None)
    return calls


def reset_warnings() -> None:
    """Let the warnings that are logged once per class appear again."""
    changes._warnings._logged.clear()


def serializer_without(*names):
    """A model serializer that hides these fields from web clients. An untyped position accepts such a model."""

    def shown(self, handler):
        return {name: value for name, value in handler(self).items() if name not in names}

    return pydantic.model_serializer(mode="wrap")(shown)
