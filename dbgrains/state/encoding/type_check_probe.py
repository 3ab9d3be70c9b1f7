"""Compares the type check with the trial decode once per process, because it depends on pydantic's internal schema."""

import datetime
import decimal
import uuid
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, Literal

lazy from pydantic import AfterValidator, ConfigDict, Field, create_model, model_validator

from dbgrains.logs.logger import get_logger
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.type_check import type_check

log = get_logger(__name__)


@cache
def is_type_check_sound() -> bool:
    with suppress(Exception):  # a future pydantic may raise anything
        if all(_agrees_with_trial(*case) for case in _cases()):
            return True
    log.info("writes of models are slower with this version of pydantic, which dbgrains does not know yet")
    return False


def _agrees_with_trial(value: Any, is_valid: bool) -> bool:
    codec = AnnotationCodec(type(value), is_stored=True, writes_defaults=True)
    check = type_check(codec.node)
    if check is None or not check(value):
        return not is_valid
    return is_valid and bool(codec.decode(codec.pack(value)) == value)


def _cases() -> Iterator[tuple[object, bool]]:
    """A value that must pass, and then values that break one kind of rule each."""
    valid: dict[str, tuple[Any, object]] = {
        "count": (Annotated[int, Field(gt=0)], 2**70),
        "code": (Annotated[str, AfterValidator(str.upper)], "A"),
        "tags": (Annotated[list[str], Field(max_length=1)], ["\u00e9"]),
        "state": (Literal["open"] | None, "open"),
        "prices": (dict[str, decimal.Decimal], {"a": decimal.Decimal("1.50")}),
        "id": (uuid.UUID, uuid.UUID(int=7)),
        "at": (datetime.datetime, datetime.datetime(2026, 1, 2, tzinfo=datetime.timezone(datetime.timedelta(hours=9)))),
    }
    fields: dict[str, Any] = valid
    value = create_model("Probe", **fields)()
    yield value, True
    for name, wrong in {"count": 0, "code": "a", "tags": ["a", "b"], "state": "shut"}.items():
        yield value.model_copy(update={name: wrong}), False

    def reject(model: object) -> object:
        raise ValueError

    validators: dict[str, Any] = {"reject": model_validator(mode="after")(reject)}
    yield create_model("Rejected", __validators__=validators).model_construct(), False
    yield create_model("Short", __config__=ConfigDict(str_max_length=1), text=(str, "ab"))(), False
