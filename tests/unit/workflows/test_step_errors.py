"""The copy of a step's error that its workflow gets."""

import asyncio
import io
import traceback
from types import SimpleNamespace
from urllib.error import HTTPError, URLError

import pytest

from dbgrains import workflow
from dbgrains.jobs.step_failure import decode_failure, encode_failure, has_recorded_class
from tests.unit.workflows.shop import start


class CarrierError(Exception):
    def __init__(self, response):
        self.response = response

    def __init_subclass__(cls, *, code):
        cls.code = code

    def __str__(self):
        return self.response.text

    __repr__ = __str__


@pytest.mark.parametrize("error", [URLError(TimeoutError("slow")), CarrierError(SimpleNamespace(text="slow"))])
async def test_handler_can_print_error(cluster, error):
    async def ship():
        raise error

    async def script(_):
        try:
            await workflow.options(attempts=1).step("ship", ship)
        except type(error) as copy:
            return str(copy), repr(copy)

    text, representation = await (await start(cluster, script)).result()

    assert text == str(error)
    assert "slow" in representation


def test_http_error_has_traceback():
    with HTTPError("/labels", 503, "busy", None, io.BytesIO()) as error:
        copy = decode_failure(encode_failure(error))

    assert traceback.format_exception(copy) == ["urllib.error.HTTPError: HTTP Error 503: busy\n"]


def test_only_unprintable_copy_has_subclass():
    record = encode_failure(URLError(TimeoutError("slow")))

    assert has_recorded_class(decode_failure(record), record)
    assert type(decode_failure(encode_failure(URLError("slow")))) is URLError


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (SystemExit(2), "RuntimeError: step 'ship' raised SystemExit(2)"),
        (asyncio.CancelledError(), "RuntimeError: step 'ship' raised CancelledError()"),
        (TimeoutError("the carrier is slow"), "TimeoutError: the carrier is slow"),
    ],
    ids=["exit", "cancellation", "timeout"],
)
async def test_own_interruption_fails_only_the_step(cluster, error, expected):
    async def ship():
        raise error

    async def script(_):
        try:
            await workflow.options(attempts=1).step("ship", ship)
        except (RuntimeError, TimeoutError) as copy:
            return f"{type(copy).__name__}: {copy}"

    assert await (await start(cluster, script)).result() == expected
