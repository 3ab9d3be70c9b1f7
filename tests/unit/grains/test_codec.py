"""Serialization of the arguments of typed methods."""

from __future__ import annotations

import inspect
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from dbgrains.grains.codec import Parameter, TypedArguments
from dbgrains.grains.method import InvalidValue


@pytest.mark.parametrize("count", [1, 15, 16, 40])
def test_calls_create_no_decoders(count: int, monkeypatch: pytest.MonkeyPatch):
    required = inspect.Parameter.empty
    parameters = [Parameter(f"p{number}", int, default=required, keyword_only=False) for number in range(count)]
    arguments = TypedArguments("cart.fill", parameters)
    begin: Any = arguments.invoker(lambda grain, *args: args)
    made: list[Any] = []
    decoder = msgspec.msgpack.Decoder
    monkeypatch.setattr(
        msgspec.msgpack, "Decoder", lambda *args, **options: made.append(args) or decoder(*args, **options)
    )

    values = tuple(range(count))
    assert begin(None, SimpleNamespace(payload=arguments.pack(values))) == values
    with pytest.raises(InvalidValue, match=f"argument 'p{count - 1}'"):
        begin(None, SimpleNamespace(payload=arguments.pack((*values[:-1], "a text"))))

    assert made == []
