"""Measures calls and replies that stay in one process, where no connection enforces `message_bytes_max`.

Encoding each local call would cost more than the call itself. So a reference's method only adds up the lengths of
strings, bytes and encoded payloads, in generated code. A method whose values have a fixed size gets no such code.
"""

import dataclasses
from typing import Final

import msgspec

from dbgrains.core.grains.codec import TypedArguments, TypedValue, length_source
from dbgrains.core.grains.method import BytesCall, BytesReply, GrainMethod

MEASURED_FROM: Final = 16 * 1024
"""The length from which a call or reply is compared with the cluster's limit."""

UTF8_BYTES_MAX: Final = 4
"""Per character."""


def large_call_test(method: GrainMethod, scope: dict[str, object]) -> str:
    """Source code that is true if the call `message` or its `reply` may be large. "False" if neither ever is.

    The objects that it refers to are added to `scope`.
    """
    arguments, result = method.arguments, method.result
    assert isinstance(arguments, TypedArguments)
    scope.update(dbgrains_bytes_call=method.bytes_call, dbgrains_bytes_reply=method.bytes_reply)
    scope.update(dbgrains_shared_reply=method.shared_reply)
    lengths = []
    by_argument = [
        length_source(parameter.annotation, f"message.a{n}", scope) for n, parameter in enumerate(arguments.parameters)
    ]
    if any(by_argument):
        length = "len(message.payload) if type(message) is dbgrains_bytes_call else 0"
        for count, shared_call in method.shared_calls.items():
            if shared_length := " + ".join(filter(None, by_argument[:count])):
                scope[f"dbgrains_values_{count}"] = shared_call
                length = f"{shared_length} if type(message) is dbgrains_values_{count} else {length}"
        lengths.append(length)
    if isinstance(result, TypedValue) and (shared_length := length_source(result.annotation, "reply.value", scope)):
        lengths.append(
            "len(reply) if type(reply) is str or type(reply) is bytes "
            "else len(reply.payload) if type(reply) is dbgrains_bytes_reply "
            f"else {shared_length} if type(reply) is dbgrains_shared_reply else 0"
        )
    return " or ".join(f"({length}) >= {MEASURED_FROM}" for length in lengths) or "False"


def size_above(message: object, bytes_max: int) -> int | None:
    """The approximate encoded size of a call or reply if it exceeds `bytes_max`, and otherwise None."""
    parts = _strings_and_bytes(message)
    if UTF8_BYTES_MAX * sum(map(len, parts)) <= bytes_max:
        return None
    size = sum(
        len(part.encode(errors="replace") if isinstance(part, str) and not part.isascii() else part) for part in parts
    )
    return size if size > bytes_max else None


def _strings_and_bytes(value: object) -> list[str | bytes]:
    if isinstance(value, str | bytes):
        return [value]
    if isinstance(value, BytesCall | BytesReply):
        return [value.payload]
    if isinstance(value, msgspec.Struct):  # including shared calls and replies
        fields = msgspec.structs.astuple(value)
    elif dataclasses.is_dataclass(value):
        fields = tuple(getattr(value, field.name, None) for field in dataclasses.fields(value))
    else:
        return []
    return [part for field in fields for part in _strings_and_bytes(field)]
