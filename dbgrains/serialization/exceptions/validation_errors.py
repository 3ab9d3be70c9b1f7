"""What is needed to record and copy the ValidationError of Django and of pydantic, without importing either."""

import sys
from contextlib import suppress
from typing import Any, Final

INPUT_LENGTH_MAX: Final = 1000


def other_attributes(error: Any, plain: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of any exception that remain to be stored. `plain` has those that are stored already.

    The caller drops values that are not plain data, such as arbitrary objects. A ValidationError could then no longer
    list its errors, so its details are converted to strings and lists here.
    """
    attributes = {name: value for name, value in vars(error).items() if name not in plain}
    if is_pydantic_error(type(error)):
        lines = [
            [detail["type"], detail["msg"], detail["loc"], _short_input(detail["input"])] for detail in error.errors()
        ]
        return {"title": error.title, "lines": lines}
    if _is_subclass(type(error), "django.core.exceptions") and "message" in vars(error):
        with suppress(Exception):  # the parameters may not match the message
            # Parameters such as a model or a Decimal cannot be stored, so store the message with them filled in.
            if "params" in attributes:
                return attributes | {"message": error.messages[0], "params": None}
            return attributes | {"message": str(error.message)}  # it may be a lazy translation
    return attributes


def is_pydantic_error(cls: type) -> bool:
    return _is_subclass(cls, "pydantic_core")


def new_pydantic_error[E: BaseException](cls: type[E], attributes: dict[str, Any]) -> E:
    """Build the error from its `other_attributes`. Its data is in an extension module, and cannot be assigned."""
    custom_error = sys.modules["pydantic_core"].PydanticCustomError
    lines = [
        {"type": custom_error(code, message), "loc": tuple(location), "input": value}
        for code, message, location, value in attributes["lines"]
    ]
    error: E = cls.from_exception_data(attributes["title"], lines)  # type: ignore[attr-defined]
    return error


def _short_input(value: object) -> object:
    """None for an input that may be large or not plain, such as the whole object that lacks a field."""
    is_short_text = type(value) is str and len(value) <= INPUT_LENGTH_MAX
    is_number = type(value) in (bool, float) or (type(value) is int and value.bit_length() < 64)
    return value if is_short_text or is_number else None


def _is_subclass(cls: type, module: str) -> bool:
    """True for the ValidationError of a module that the application has imported."""
    return issubclass(cls, getattr(sys.modules.get(module), "ValidationError", ()))
