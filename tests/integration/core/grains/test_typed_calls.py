"""Typed grains mean the same wherever they live: in the caller's process, in another member, and for clients."""

import asyncio
import datetime
import functools
import ipaddress
import uuid
import zoneinfo
from collections.abc import AsyncIterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pydantic
import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterKind,
    ConfigError,
    Grain,
    GrainCell,
    GrainError,
    Outcome,
    Props,
    SerializationError,
    SingleNodeIdentityLookup,
    reentrant,
)
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.integration.support.clusters import LEASE
from tests.integration.support.typed_grains import (
    LAYOUTS,
    Cart,
    Colour,
    Everything,
    Form,
    Line,
    Order,
    Parcel,
    Point,
    Tag,
    Watcher,
    caller_in,
    kinds,
)
from tests.support.waiting import until

NOW = datetime.datetime(2026, 1, 2, 3, 4, 5, 678, tzinfo=datetime.UTC)
ID = uuid.UUID("12345678-1234-5678-1234-567812345678")
FORM = Form(
    skuId="tea",
    price=Decimal("1.50"),
    at=NOW,
    path=Path("/a"),
    site=pydantic.HttpUrl("https://example.org/a"),
    host=ipaddress.IPv4Address("10.0.0.1"),
)


@pytest.fixture(params=LAYOUTS)
async def caller(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with caller_in(request.param, kinds(Watcher())) as cluster:
        yield cluster


VALUES: list[tuple[str, tuple[Any, ...], Any]] = [
    ("scalar", (5,), 5),
    ("scalar", ("five",), "five"),
    ("scalar", (None,), None),
    ("exact", (Decimal("1.10"),), Decimal("1.10")),
    ("when", (NOW, NOW.date()), (NOW, NOW.date())),
    ("who", (ID,), ID),
    ("colour", (Colour.BLUE,), Colour.BLUE),
    ("tag", (Tag("a", 2.5),), Tag("a", 2.5)),
    ("parcel", (Parcel([Tag("a")]),), Parcel([Tag("a")])),
    ("line", (Line([Point(1, 2)]),), Line([Point(1, 2)])),
    ("order", (Order(sku="tea", due=NOW.date()),), Order(sku="tea", due=NOW.date())),
    ("form", (FORM,), FORM),
    ("orders", ({"a": [Order(sku="tea", count=3)]},), {"a": [Order(sku="tea", count=3)]}),
    ("points", ({Point(1, 2), Point(3, 4)},), frozenset({Point(1, 2), Point(3, 4)})),
    ("nothing", (), None),
]


async def test_supported_types_round_trip(caller: Cluster):
    grain = caller.grain(Everything, "e")

    for method, arguments, result in VALUES:
        answer = await getattr(grain, method)(*arguments)
        assert answer == result, method
        assert type(answer) is type(result), method


async def test_positional_keyword_and_default_arguments(caller: Cluster):
    grain = caller.grain(Everything, "e")

    assert await grain.plain(1, "x") == [1, "x", 0.5, False, b""]
    assert await grain.plain(b="x", a=1, e=b"y") == [1, "x", 0.5, False, b"y"]
    assert await grain.plain(1, "x", 2.0, d=True) == [1, "x", 2.0, True, b""]
    assert await grain.plain(1, "x", 2) == [1, "x", 2.0, False, b""]


async def test_arguments_may_have_any_name(caller: Cluster):
    grain = caller.grain(Everything, "e")

    assert await grain.odd_names(1, 2, timeout_s=3, kind=4) == [1, 2, 3, 4]
    assert [item async for item in grain.odd_stream(5)] == [5, 2]


async def test_signature_mismatch_raises_type_error(caller: Cluster):
    grain: Any = caller.grain(Everything, "e")

    with pytest.raises(TypeError, match=r"Everything.plain\(\) missing 1 required positional argument: 'b'"):
        await grain.plain(1)
    with pytest.raises(TypeError, match="unexpected keyword argument 'z'"):
        await grain.plain(1, "x", z=1)
    with pytest.raises(TypeError, match="takes from 3 to 4 positional arguments"):
        await grain.plain(1, "x", 2.0, True)


async def test_wrong_argument_type_is_rejected(caller: Cluster):
    cart: Any = caller.grain(Cart, "c")

    with pytest.raises(SerializationError, match=r"cart.add: argument 'sku': Expected `str`, got `int`") as caught:
        await cart.add(5)
    with pytest.raises(SerializationError, match=r"cart.add: argument 'count': Expected `int`, got `str`"):
        await cart.add("tea", count="two")
    with pytest.raises(SerializationError, match=r"cart.keep: argument 'parcel' at `.tags\[0\].name`: Expected `str`"):
        await cart.keep(Parcel([Tag(5)]))  # type: ignore[arg-type]
    with pytest.raises(SerializationError, match=r"cart.add: argument 'sku' cannot be encoded: TypeError"):
        await cart.add(object())

    with pytest.raises(
        SerializationError, match=r"everything.order: argument 'order': 1 validation error for Order\ncount"
    ):
        await caller.grain(Everything, "e").order({"sku": "tea", "count": "two"})  # type: ignore[arg-type]
    with pytest.raises(
        SerializationError, match=r"argument 'orders' at `\[...\]\[0\]`: 1 validation error for Order\nsku"
    ):
        await caller.grain(Everything, "e").orders({"a": [{}]})  # type: ignore[list-item]

    assert caught.value.outcome is Outcome.NOT_STARTED
    assert await cart.everything() == {}


async def test_frozen_argument_is_validated(caller: Cluster):
    grain: Any = caller.grain(Everything, "e")

    for tag, text in ((Tag(5), "Expected `str`, got `int`"), (Tag(["a"]), "Expected `str`, got `array`")):  # type: ignore[arg-type]
        with pytest.raises(SerializationError, match=f"everything.tag: argument 'tag' at `.name`: {text}"):
            await grain.tag(tag)
    assert type((await grain.tag(Tag("a", 2))).weight) is float


async def test_datetime_keeps_offset(caller: Cluster):
    grain = caller.grain(Everything, "e")
    morning = datetime.datetime(2026, 7, 2, 8, tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo"))

    assert await grain.day(morning) == 2
    assert (await grain.again(morning)).isoformat() == morning.isoformat()


async def test_middle_argument_may_be_omitted(caller: Cluster):
    grain = caller.grain(Everything, "e")

    assert await grain.plain(1, "x", e=b"y") == [1, "x", 0.5, False, b"y"]


async def test_wrong_result_type_fails_after_running(caller: Cluster):
    grain = caller.grain(Everything, "e")

    for call, text in (
        (grain.wrong_result, "everything.wrong_result: its result: Expected `int`, got `str`"),
        (grain.wrong_nothing, "everything.wrong_nothing returned int, but is annotated to return None"),
        (grain.unsendable, "everything.unsendable: its result cannot be encoded: TypeError"),
    ):
        with pytest.raises(SerializationError, match=text.replace(".", r"\.")) as caught:
            await call()
        assert caught.value.outcome is Outcome.RAN


async def test_mutable_values_are_never_shared(caller: Cluster):
    cart = caller.grain(Cart, "c")
    parcel = Parcel([Tag("a")])

    answer = await cart.keep(parcel)
    parcel.tags.append(Tag("b"))
    answer.tags.append(Tag("c"))
    counts = await cart.everything()
    counts["tea"] = 100

    assert await cart.kept() == 1
    assert await cart.everything() == {}


async def test_argument_is_copied_at_call_time(caller: Cluster):
    cart = caller.grain(Cart, "c")
    parcel = Parcel([Tag("a")])

    calls = [asyncio.create_task(call(parcel)) for call in (cart.keep, cart.drop)]
    parcel.tags.clear()  # before the tasks have started
    await asyncio.gather(*calls)
    await caller.grain(Cart, "d").pass_on("c", Parcel([Tag("a")]))

    assert await cart.kept() == 4


async def test_exception_fails_only_call(caller: Cluster):
    cart = caller.grain(Cart, "c")
    await cart.add("tea")

    with pytest.raises(GrainError, match=r"^cart/c\.fail failed: ValueError: no tea") as caught:
        await cart.fail("no tea")

    error = caught.value
    assert (error.code, error.type_name, error.text, error.traceback) == ("failed", "ValueError", "no tea", None)
    assert error.outcome is Outcome.RAN
    assert await cart.everything() == {"tea": 1}


async def test_error_carries_code_and_details(caller: Cluster):
    with pytest.raises(GrainError, match=r"^none left$") as caught:
        await caller.grain(Cart, "c").refuse("tea")

    assert caught.value.code == "out_of_stock"
    assert caught.value.details == {"sku": "tea", "left": 0}


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_kind_may_expose_tracebacks(layout: str):
    async with caller_in(layout, [Cart.kind(tracebacks=True)]) as caller:
        with pytest.raises(GrainError) as caught:
            await caller.grain(Cart, "c").fail("no tea")

    assert caught.value.traceback is not None
    assert "in fail" in caught.value.traceback
    assert "ValueError: no tea" in caught.value.traceback


async def test_plain_messages_reach_on_receive(caller: Cluster):
    await caller.grain(Cart, "c").add("tea")

    assert await caller.request("c", "cart", "news", headers={"x": "y"}) == "heard news with {'x': 'y'}"
    with pytest.raises(GrainError, match="Cart takes no int; override on_receive"):
        await caller.request("c", "cart", 5)
    with pytest.raises(GrainError, match="ZeroDivisionError: heard nothing"):
        await caller.request("c", "cart", 0)


async def test_unhandled_timer_message_is_logged():
    class Clock(Grain):
        async def wind(self) -> None:
            self.context.timers.send_once(0, self.context.self, "tick")

    async with Cluster(name="clocks", lookup=SingleNodeIdentityLookup(), kinds=[Clock]) as cluster:
        with capture_logs() as logs:
            await cluster.grain(Clock, "a").wind()
            await until(lambda: [line for line in logs if line["event"] == "grain method failed"])

    [line] = [line for line in logs if line["log_level"] == "warning"]
    assert (line["kind"], line["identity"]) == ("clock", "a")
    assert "takes no str; override on_receive for it" in line["error"]


async def test_identical_failures_log_two_lines():
    class Till(Grain):
        async def pay(self) -> None:
            raise OSError("the bank is closed")

    with capture_logs() as logs:
        async with Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Till]) as cluster:
            answers = (cluster.grain(Till, str(number)).pay() for number in range(100))
            errors = await asyncio.gather(*answers, return_exceptions=True)

    assert {type(error) for error in errors} == {GrainError}
    first, others = [line for line in logs if line["event"] == "grain method failed"]
    assert "the bank is closed" in first["error"]
    assert (first["identity"], others["more"], len(others["examples"])) == ("0", 99, 3)


async def test_one_way_call_returns_on_acceptance(caller: Cluster):
    cart = caller.grain(Cart, "c")

    assert await cart.note("one") is None
    assert await cart.note("fail") is None
    assert await cart.note("two") is None

    assert await cart.all_notes() == ["started", "one", "two"]


async def test_grain_sees_its_context(caller: Cluster):
    kind, identity, name, member = await caller.grain(Cart, "c/1").where()

    assert (kind, identity, name) == ("cart", "c/1", "cart/c/1")
    assert member


async def test_deactivation_discards_memory(caller: Cluster):
    cart = caller.grain(Cart, "c")
    await cart.add("tea")
    await cart.leave()

    assert await cart.everything() == {}


async def test_keyed_call_runs_once(caller: Cluster):
    once = caller.grain(Cart, "c", idempotency_key="k1")

    assert await once.add("tea") == 1
    assert await once.add("tea") == 1
    assert await once.everything() == {"tea": 1}
    assert await caller.grain(Cart, "c").add("tea") == 2


@pytest.mark.slow
@pytest.mark.parametrize("key", ["", "a\nb", "x" * 257])
async def test_invalid_idempotency_key_is_rejected(caller: Cluster, key: str):
    with pytest.raises(ConfigError, match=r"idempotency_key: got .* expected 1 to 256 printable characters"):
        await asyncio.gather(*(caller.grain(Cart, "c", idempotency_key=key).add("tea") for _ in range(2)))

    assert await caller.grain(Cart, "c").everything() == {}


class Clerk:
    """A grain that is a plain actor."""

    async def receive(self, context: GrainCell) -> int | None:
        if context.message != "buy":
            return None
        return await context.grain(Cart, "c", idempotency_key="k1").add("tea")


async def test_plain_actor_calls_typed_grain():
    async with caller_in("alone", [Cart, ClusterKind("clerk", Props.from_producer(Clerk))]) as caller:
        assert await caller.request("1", "clerk", "buy") == 1
        assert await caller.request("1", "clerk", "buy") == 1


async def test_copied_headers_do_not_deduplicate():
    heard: list[object] = []

    async def pass_on(context: GrainCell) -> None:
        if context.message == "go":
            calls = (context.cluster.request("1", "hearer", word, headers=context.headers) for word in ("one", "two"))
            context.respond(await asyncio.gather(*calls))

    async def hear(context: GrainCell) -> None:
        if isinstance(context.message, str):
            heard.append((context.message, context.headers["x"]))
            context.respond(context.message)

    kinds = [ClusterKind("speaker", Props.from_function(pass_on)), ClusterKind("hearer", Props.from_function(hear))]
    async with caller_in("member", kinds) as caller:
        answers = await caller.request("1", "speaker", "go", headers={"x": "y"}, idempotency_key="k")

    assert answers == ["one", "two"]
    assert heard == [("one", "y"), ("two", "y")]


@pytest.mark.parametrize("layout", ["alone", "client"])
async def test_key_reuse_for_other_message_is_rejected(layout: str):
    heard: list[object] = []

    def hear(context: GrainCell) -> object:
        if not isinstance(context.message, str):
            return None
        heard.append(context.message)
        return context.message.upper()

    async with caller_in(layout, [ClusterKind("hearer", Props.from_function(hear))]) as caller:
        answers = [await caller.request("1", "hearer", "one", idempotency_key="k") for _ in range(2)]
        with pytest.raises(GrainError) as refused:
            await caller.request("1", "hearer", "two", idempotency_key="k")

    assert (answers, heard, refused.value.code) == (["ONE", "ONE"], ["one"], "idempotency_key_reused")


async def test_only_contract_methods_are_callable(caller: Cluster):
    cart: Any = caller.grain(Cart, "c")

    assert repr(cart) == "<grain cart/'c'>"
    with pytest.raises(AttributeError, match="'grain Cart' object has no attribute 'counts'"):
        _ = cart.counts


async def test_concurrent_callers_get_responses(caller: Cluster):
    cart = caller.grain(Cart, "c")

    answers = await asyncio.gather(*(cart.add("tea") for _ in range(100)))

    assert sorted(answers) == list(range(1, 101))


@pytest.mark.slow
@pytest.mark.short_lease
async def test_unserializable_call_blocks_no_lookup():
    async with cluster_of(2, kinds=[Cart], client=True, config=ClusterConfig(lease=LEASE)) as fixture:
        await fixture.members[0].grain(Cart, "c").add("tea")
        cart: Any = fixture.client.grain(Cart, "c", timeout=20.0)
        with pytest.raises(SerializationError):
            await cart.keep(object())

        await fixture.kill(fixture.owner_of("c", "cart"))

        assert await cart.add("tea") == 1


@pytest.mark.slow
async def test_call_awaiting_rejoin_keeps_arguments():
    site = MemorySite()
    async with cluster_of(1, kinds=[Cart], site=site, config=ClusterConfig(lease=LEASE)) as fixture:
        member, parcel = fixture.members[0], Parcel([Tag("tea")])
        site.agent.evict(fixture.name, member.member_id)
        await until(lambda: member.state is ClusterState.REJOINING)

        keeping = asyncio.create_task(member.grain(Cart, "c", timeout=20.0).keep(parcel))
        await asyncio.sleep(0)
        parcel.tags.clear()

        assert await keeping == Parcel([Tag("tea")])


def counted(method: Any) -> Any:
    """Counts calls before they start, and rejects calls without items."""

    @functools.wraps(method)
    def counting(self: Any, items: list[str]) -> Any:
        self.calls += 1
        if not items:
            raise ValueError("no items")
        return method(self, items)

    return counting


class Counting(Grain):
    """Has a method with a decorator that is no coroutine function."""

    def __init__(self) -> None:
        self.calls = 0

    @counted
    async def put(self, items: list[str]) -> int:
        return self.calls

    async def count(self) -> int:
        return self.calls


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_decorator_runs_once(layout: str):
    async with caller_in(layout, [Counting]) as caller:
        grain = caller.grain(Counting, "c")
        assert await grain.put(["tea"]) == 1

        with pytest.raises(GrainError, match="no items"):
            await grain.put([])

        assert await grain.count() == 2


@pytest.mark.parametrize("layout", ["alone", "client"])
@pytest.mark.parametrize("by_sender", [False, True])
async def test_early_reentrant_response_reaches_own_caller(layout: str, by_sender: bool):
    has_begun, has_answered = asyncio.Event(), asyncio.Event()

    class Desk(Grain):
        @reentrant
        async def early(self) -> str:
            await has_begun.wait()
            context: Any = self.context
            (context.sender.reply if by_sender else context.respond)("for ann")
            has_answered.set()
            return "too late"

        async def plain(self) -> str:
            has_begun.set()
            await has_answered.wait()
            return "for bob"

    async with caller_in(layout, [Desk]) as caller:
        desk = caller.grain(Desk, "a")

        assert list(await asyncio.gather(desk.early(), desk.plain())) == ["for ann", "for bob"]


async def test_stream_with_rejected_item_has_run():
    class Numbers(Grain):
        async def all(self) -> AsyncIterator[int]:
            yield "one"  # type: ignore[misc]

    async with caller_in("alone", [Numbers]) as caller:
        with pytest.raises(SerializationError) as refused:
            await anext(caller.grain(Numbers, "a").all())

    assert refused.value.outcome is Outcome.RAN
