"""The private APIs of other projects whose removal would raise no error. See docs/design/private-apis.md."""

import asyncio
import dataclasses
import inspect
import pkgutil
from typing import Generic, TypeVar

import pydantic
import pytest
import uvicorn

from dbgrains.errors.failure import is_failure
from dbgrains.process.request_scope import _HANDLERS
from dbgrains.serialization import pydantic_api
from dbgrains.state.tracking.object_graph import has_parts

T = TypeVar("T")


async def test_task_exposes_unretrieved_exception():
    async def fail():
        raise ValueError

    task = asyncio.create_task(fail())
    await asyncio.wait([task])

    assert task._log_traceback
    task.exception()
    assert not task._log_traceback


def test_raise_statement_is_recognized():
    with pytest.raises(KeyboardInterrupt) as raised:
        raise KeyboardInterrupt

    assert is_failure(raised.value)


def test_uvicorn_captures_signals():
    assert "self.capture_signals()" in inspect.getsource(uvicorn.Server.serve)


@pytest.mark.slow
@pytest.mark.parametrize(("module", "function"), sorted(_HANDLERS))
def test_framework_has_request_handler(module, function):
    pytest.importorskip(module.partition(".")[0])

    assert f"def {function}(" in inspect.getsource(pkgutil.resolve_name(module))


def test_pydantic_marks_dataclasses():
    @pydantic.dataclasses.dataclass
    class Validated: ...

    @pydantic.with_config(pydantic.ConfigDict(strict=True))
    @dataclasses.dataclass
    class Configured: ...

    assert pydantic_api.is_pydantic_dataclass(Validated)
    assert pydantic_api.config_of(Configured) == {"strict": True}


def test_pydantic_keeps_set_and_extra_fields_in_attributes():
    class Open(pydantic.BaseModel, extra="allow"): ...

    model = Open(more=1)

    assert getattr(model, pydantic_api.FIELDS_SET) is model.model_fields_set
    assert getattr(model, pydantic_api.EXTRA) is model.model_extra


def test_pydantic_marks_models():
    class Page(pydantic.BaseModel, Generic[T]):
        items: list[T]

    page = Page(items=[])

    assert pydantic_api.generic_parameters(Page) == (T,)
    assert has_parts(type(page))
    assert pydantic.RootModel.__pydantic_root_model__
    assert pkgutil.resolve_name("pydantic._internal._forward_ref.PydanticRecursiveRef")


@pytest.mark.parametrize("base", [pydantic.BaseModel, object])
def test_pydantic_lists_decorators(base):
    class Price(base):
        cents: int

        @pydantic.field_serializer("cents")
        def as_text(self, cents):
            return str(cents)

    assert pydantic_api.decorated(Price).serialized == {"cents"}
