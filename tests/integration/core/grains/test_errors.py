"""The error of a call names the method and the cause, for local and remote grains."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date
from typing import Any

import pydantic
import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    Outcome,
    QueueTimeoutError,
    RequestError,
    RequestTimeoutError,
    StorageUnavailableError,
    readonly,
)
from tests.integration.support.typed_grains import LAYOUTS, caller_in
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TOO_LARGE = 5_000_000


class OutOfStock(GrainError):
    """With an `__init__` of its own."""

    def __init__(self, sku: str, left: int) -> None:
        super().__init__(f"only {left} {sku} left", code="out_of_stock", details={"sku": sku, "left": left})


class Closed(GrainError):
    """With a code for all its errors."""

    code = "closed"


@dataclass
class Broken(GrainError):
    """With an `__init__` that leaves out that of GrainError, and details that are no dict."""

    part: str
    details: str = "left"  # type: ignore[assignment]


class Reader(pydantic.BaseModel):
    name: str
    card: pydantic.SecretStr
    seats: tuple[int, int] = (1, 2)


class Shelf(Grain):
    started = 0

    async def refuse(self, how: str) -> None:
        raise {
            "with an init": lambda: OutOfStock("tea", 3),
            "with a code": lambda: Closed("until nine"),
            "without init": lambda: Broken("door"),
            "with a number": lambda: GrainError("odd", code=404, details={"at": [1, 2]}),  # type: ignore[arg-type]
            "with a model": lambda: GrainError("no", details={1: Reader(name="a", card="b"), "on": date(2026, 1, 1)}),  # type: ignore[arg-type, dict-item]
            "away": lambda: StorageUnavailableError("no database", retry_after_s=7.0),
            "broken": lambda: KeyError("tea"),
        }[how]()

    async def label(self, text: bytes) -> int:
        return len(text)

    async def picture(self, size: int) -> bytes:
        return bytes(size)

    async def wait(self, seconds: float) -> None:
        Shelf.started += 1
        await asyncio.sleep(seconds)

    @readonly
    async def look(self) -> None:
        """Waits for `wait`."""


@pytest.fixture(params=LAYOUTS)
async def caller(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with caller_in(request.param, [Shelf.kind(mailbox_count_max=1)]) as cluster:
        yield cluster


async def error_of(call: Any) -> RequestError:
    with pytest.raises(RequestError) as caught:
        await call
    return caught.value


async def test_grain_error_subclass_round_trips(caller: Cluster):
    shelf = caller.grain(Shelf, "a")
    seen = {}

    for how in ("with an init", "with a code", "without init", "with a number", "with a model"):
        error = await error_of(shelf.refuse(how))
        assert type(error) is GrainError
        seen[how] = (str(error), error.text, error.code, error.details, error.type_name)

    assert seen == {
        "with an init": ("only 3 tea left",) * 2 + ("out_of_stock", {"sku": "tea", "left": 3}, "OutOfStock"),
        "with a code": ("until nine",) * 2 + ("closed", {}, "Closed"),
        "without init": ("door",) * 2 + ("failed", {"details": "left"}, "Broken"),
        "with a number": ("odd",) * 2 + ("404", {"at": [1, 2]}, "GrainError"),
        "with a model": ("no",) * 2
        + ("failed", {"1": {"name": "a", "card": "**********", "seats": [1, 2]}, "on": "2026-01-01"}, "GrainError"),
    }


async def test_transient_error_stays_transient(caller: Cluster):
    away, broken = [await error_of(caller.grain(Shelf, "a").refuse(how)) for how in ("away", "broken")]

    assert isinstance(away, GrainError)
    assert (away.raised, away.retryable, away.retry_after_s) == (StorageUnavailableError, True, 7.0)
    assert (away.code, away.outcome) == ("failed", Outcome.RAN)
    assert str(away) == "shelf/a.refuse failed: StorageUnavailableError: no database"
    assert isinstance(broken, GrainError)
    assert (broken.raised, broken.retryable) == (None, False)


async def test_errors_name_method(caller: Cluster):
    """Too little time, too many calls: the text names the grain and the method as its class does."""
    Shelf.started = 0
    shelf = caller.grain(Shelf, "a", timeout=1.0)
    late = asyncio.create_task(error_of(shelf.wait(3.0)))
    await until(lambda: Shelf.started)
    others = await asyncio.gather(*(error_of(shelf.look()) for _ in range(3)))

    errors = [await late, *others]
    assert {type(error) for error in errors} == {RequestTimeoutError, QueueTimeoutError}
    assert str(errors[0]).startswith("shelf/a.wait got no response")
    assert ["shelf/a.look" in str(error) for error in others] == [True] * 3
    assert not [error for error in errors if "Call" in str(error)]


@pytest.mark.parametrize("layout", LAYOUTS[1:])
async def test_oversized_payload_is_named(layout: str):
    async with caller_in(layout, [Shelf]) as caller:
        shelves = [caller.grain(Shelf, f"s{number}") for number in range(8)]  # some of them live elsewhere
        arguments = await asyncio.gather(*(shelf.label(bytes(TOO_LARGE)) for shelf in shelves), return_exceptions=True)
        answers = await asyncio.gather(*(shelf.picture(TOO_LARGE) for shelf in shelves), return_exceptions=True)

    texts = [[str(error) for error in found if isinstance(error, RequestError)] for found in (arguments, answers)]
    assert texts[0]
    assert texts[1]
    assert all(".label: A message of type shelf.label is too large: 50000" in text for text in texts[0])
    assert all(text.startswith("the answer of shelf/s") and ".picture: " in text for text in texts[1])
