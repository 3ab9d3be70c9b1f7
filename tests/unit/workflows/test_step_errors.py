"""The copy of a step's error that its workflow gets."""

import asyncio
import io
import traceback
from types import SimpleNamespace
from urllib.error import HTTPError, URLError
from uuid import UUID

import pytest

from dbgrains import GrainError, workflow
from dbgrains.serialization.exceptions.failure_copy import decode_failure
from dbgrains.serialization.exceptions.recorder import encode_failure
from tests.unit.workflows.shop import Account, effects, evict, note, reaches, start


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
    record = encode_failure(URLError(object()))

    assert type(decode_failure(record)).__bases__[-1] is URLError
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


HALF_EMOJI = "Ada \ud83d"


@pytest.mark.parametrize("is_call", [False, True], ids=["function", "call"])
async def test_lone_surrogate_fails_step_once(cluster, monkeypatch, is_call):
    async def ship(*_):
        effects.append("ship")
        raise ValueError(HALF_EMOJI)

    async def script(order):
        try:
            if is_call:
                await order.context.grain(Account, "ada").debit(1)
            await workflow.options(attempts=1).step("ship", ship)
        finally:
            await workflow.step("refund", note, "refund")

    monkeypatch.setattr("tests.unit.workflows.shop.note", ship)
    run = await start(cluster, script)

    with pytest.raises(GrainError) as raised:
        await run.result()
    assert effects == ["ship", "refund"]
    assert raised.value.text == r"Ada \ud83d"
    assert (await run.status()).problem.endswith(r"Ada \ud83d")


@pytest.mark.parametrize(("cls", "state"), [(GrainError, "failed"), (TimeoutError, "failed"), (ValueError, "blocked")])
async def test_lone_surrogate_in_error_of_method_is_its_problem(cluster, cls, state):
    async def script(_):
        raise cls(HALF_EMOJI)

    run = await start(cluster, script)

    await reaches(run, state)
    assert r"Ada \ud83d" in (await run.status()).problem


async def test_group_of_step_fails_run(cluster):
    async def ship():
        raise ExceptionGroup("carriers", [ConnectionError("down"), KeyError("zone")])

    async def script(_):
        try:  # noqa: SIM105 - `except*` is the subject
            await workflow.options(attempts=1).step("ship", ship)
        except* KeyError:
            pass

    with pytest.raises(GrainError, match="ConnectionError: down"):
        await (await start(cluster, script)).result()


async def test_replay_keeps_text_and_cause(cluster):
    async def ship():
        raise FileNotFoundError(2, "missing", "label.pdf") from KeyError(17)

    async def script(_):
        try:
            await workflow.options(attempts=1).step("ship", ship)
        except OSError as copy:
            seen = await workflow.step("report", note, [str(copy), str(copy.__cause__)])
        await workflow.wait("continue")
        return seen

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("continue")

    assert await run.result() == ["[Errno 2] missing: 'label.pdf'", "17"]


async def test_error_that_prints_an_object_replays_with_its_class(cluster):
    async def ship():
        raise KeyError(UUID(int=7))

    async def script(_):
        try:
            await workflow.options(attempts=1).step("ship", ship)
        except KeyError as copy:
            seen = await workflow.step("report", note, [type(copy) is KeyError, str(copy)])
        await workflow.wait("continue")
        return seen

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("continue")

    assert await run.result() == [True, repr(UUID(int=7))]


async def test_caught_error_replays_with_its_class_after_that_has_moved(cluster):
    class MovedDeclineError(GrainError, keep_class=True):
        __module__ = "wallets"
        code = "declined"

    async def charge():
        raise MovedDeclineError

    async def script(_):
        try:
            await workflow.options(attempts=1).step("charge", charge)
        except MovedDeclineError:
            await workflow.wait("paid")
        return "by invoice"

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)

    MovedDeclineError.__module__ = "errors"
    await run.signal("paid")

    assert await run.result() == "by invoice"
