"""Typed grains mean the same wherever they live: in the caller's process, in another member, and for clients."""

from __future__ import annotations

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
from dbgrains.cluster.lifecycle import ClusterState
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.integration.support.clusters import LEASE
from tests.integration.support.typed_grains import (
    WORLDS,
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


@pytest.fixture(params=WORLDS)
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


async def test_values_of_every_allowed_type_arrive_and_come_back(caller: Cluster):
    grain = caller.grain(Everything, "e")

    for method, arguments, result in VALUES:
        answer = await getattr(grain, method)(*arguments)
        assert answer == result, method
        assert type(answer) is type(result), method


async def test_arguments_are_passed_by_position_or_by_name_and_defaults_apply(caller: Cluster):
    grain = caller.grain(Everything, "e")

    assert await grain.plain(1, "x") == [1, "x", 0.5, False, b""]
    assert await grain.plain(b="x", a=1, e=b"y") == [1, "x", 0.5, False, b"y"]
    assert await grain.plain(1, "x", 2.0, d=True) == [1, "x", 2.0, True, b""]
    assert await grain.plain(1, "x", 2) == [1, "x", 2.0, False, b""]


async def test_arguments_may_have_any_name(caller: Cluster):
    grain = caller.grain(Everything, "e")

    assert await grain.odd_names(1, 2, timeout_s=3, kind=4) == [1, 2, 3, 4]
    assert [item async for item in grain.odd_stream(5)] == [5, 2]


async def test_arguments_that_do_not_fit_the_signature_are_a_type_error_of_the_caller(caller: Cluster):
    grain: Any = caller.grain(Everything, "e")

    with pytest.raises(TypeError, match=r"Everything.plain\(\) missing 1 required positional argument: 'b'"):
        await grain.plain(1)
    with pytest.raises(TypeError, match="unexpected keyword argument 'z'"):
        await grain.plain(1, "x", z=1)
    with pytest.raises(TypeError, match="takes from 3 to 4 positional arguments"):
        await grain.plain(1, "x", 2.0, True)


async def test_an_argument_of_the_wrong_type_is_named_and_nothing_runs(caller: Cluster):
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


async def test_what_is_in_a_frozen_argument_has_to_fit_as_well(caller: Cluster):
    grain: Any = caller.grain(Everything, "e")

    for tag, text in ((Tag(5), "Expected `str`, got `int`"), (Tag(["a"]), "Expected `str`, got `array`")):  # type: ignore[arg-type]
        with pytest.raises(SerializationError, match=f"everything.tag: argument 'tag' at `.name`: {text}"):
            await grain.tag(tag)
    assert type((await grain.tag(Tag("a", 2))).weight) is float


async def test_a_moment_with_a_time_zone_arrives_with_its_offset(caller: Cluster):
    grain = caller.grain(Everything, "e")
    morning = datetime.datetime(2026, 7, 2, 8, tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo"))

    assert await grain.day(morning) == 2
    assert (await grain.again(morning)).isoformat() == morning.isoformat()


async def test_an_argument_may_be_left_out_between_others(caller: Cluster):
    grain = caller.grain(Everything, "e")

    assert await grain.plain(1, "x", e=b"y") == [1, "x", 0.5, False, b"y"]


async def test_a_result_of_the_wrong_type_is_named_and_has_run(caller: Cluster):
    grain = caller.grain(Everything, "e")

    for call, text in (
        (grain.wrong_result, "everything.wrong_result: its result: Expected `int`, got `str`"),
        (grain.wrong_nothing, "everything.wrong_nothing returned int, but is annotated to return None"),
        (grain.unsendable, "everything.unsendable: its result cannot be encoded: TypeError"),
    ):
        with pytest.raises(SerializationError, match=text.replace(".", r"\.")) as caught:
            await call()
        assert caught.value.outcome is Outcome.RAN


async def test_what_can_be_changed_is_never_shared_between_caller_and_grain(caller: Cluster):
    cart = caller.grain(Cart, "c")
    parcel = Parcel([Tag("a")])

    answer = await cart.keep(parcel)
    parcel.tags.append(Tag("b"))
    answer.tags.append(Tag("c"))
    counts = await cart.everything()
    counts["tea"] = 100

    assert await cart.kept() == 1
    assert await cart.everything() == {}


async def test_an_argument_is_what_it_was_when_the_call_was_made(caller: Cluster):
    cart = caller.grain(Cart, "c")
    parcel = Parcel([Tag("a")])

    calls = [asyncio.create_task(call(parcel)) for call in (cart.keep, cart.drop)]
    parcel.tags.clear()  # before the tasks have begun
    await asyncio.gather(*calls)
    await caller.grain(Cart, "d").pass_on("c", Parcel([Tag("a")]))

    assert await cart.kept() == 4


async def test_a_method_that_raises_fails_its_call_and_not_its_grain(caller: Cluster):
    cart = caller.grain(Cart, "c")
    await cart.add("tea")

    with pytest.raises(GrainError, match=r"^cart/c\.fail failed: ValueError: no tea") as caught:
        await cart.fail("no tea")

    error = caught.value
    assert (error.code, error.type_name, error.text, error.traceback) == ("failed", "ValueError", "no tea", None)
    assert error.outcome is Outcome.RAN
    assert await cart.everything() == {"tea": 1}


async def test_a_method_may_raise_an_error_with_a_code_and_details(caller: Cluster):
    with pytest.raises(GrainError, match=r"^none left$") as caught:
        await caller.grain(Cart, "c").refuse("tea")

    assert caught.value.code == "out_of_stock"
    assert caught.value.details == {"sku": "tea", "left": 0}


@pytest.mark.parametrize("world", WORLDS)
async def test_a_kind_may_tell_its_callers_where_its_methods_failed(world: str):
    async with caller_in(world, [Cart.kind(tracebacks=True)]) as caller:
        with pytest.raises(GrainError) as caught:
            await caller.grain(Cart, "c").fail("no tea")

    assert caught.value.traceback is not None
    assert "in fail" in caught.value.traceback
    assert "ValueError: no tea" in caught.value.traceback


async def test_messages_that_are_no_calls_come_to_on_receive(caller: Cluster):
    await caller.grain(Cart, "c").add("tea")

    assert await caller.request("c", "cart", "news", headers={"x": "y"}) == "heard news with {'x': 'y'}"
    with pytest.raises(GrainError, match="Cart takes no int; override on_receive"):
        await caller.request("c", "cart", 5)
    with pytest.raises(GrainError, match="ZeroDivisionError: heard nothing"):
        await caller.request("c", "cart", 0)


async def test_a_timer_whose_message_the_grain_does_not_take_is_a_line_in_the_log():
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


async def test_calls_that_fail_alike_are_two_lines_in_the_log():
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


async def test_a_one_way_call_is_answered_when_it_is_accepted(caller: Cluster):
    cart = caller.grain(Cart, "c")

    assert await cart.note("one") is None
    assert await cart.note("fail") is None
    assert await cart.note("two") is None

    assert await cart.all_notes() == ["started", "one", "two"]


async def test_a_grain_knows_its_place(caller: Cluster):
    kind, identity, name, member = await caller.grain(Cart, "c/1").where()

    assert (kind, identity, name) == ("cart", "c/1", "cart/c/1")
    assert member


async def test_a_grain_comes_back_without_its_state_after_it_left(caller: Cluster):
    cart = caller.grain(Cart, "c")
    await cart.add("tea")
    await cart.leave()

    assert await cart.everything() == {}


async def test_a_call_with_an_idempotency_key_runs_once(caller: Cluster):
    once = caller.grain(Cart, "c", idempotency_key="k1")

    assert await once.add("tea") == 1
    assert await once.add("tea") == 1
    assert await once.everything() == {"tea": 1}
    assert await caller.grain(Cart, "c").add("tea") == 2


@pytest.mark.parametrize("key", ["", "a\nb", "x" * 257])
async def test_a_reference_with_an_idempotency_key_that_can_stand_for_no_call_is_refused(caller: Cluster, key: str):
    with pytest.raises(ConfigError, match=r"idempotency_key: got .* expected 1 to 256 printable characters"):
        await asyncio.gather(*(caller.grain(Cart, "c", idempotency_key=key).add("tea") for _ in range(2)))

    assert await caller.grain(Cart, "c").everything() == {}


class Clerk:
    """A grain that is a plain actor."""

    async def receive(self, context: GrainCell) -> int | None:
        if context.message != "buy":
            return None
        return await context.grain(Cart, "c", idempotency_key="k1").add("tea")


async def test_a_plain_actor_calls_typed_grains_as_well():
    async with caller_in("alone", [Cart, ClusterKind("clerk", Props.from_producer(Clerk))]) as caller:
        assert await caller.request("1", "clerk", "buy") == 1
        assert await caller.request("1", "clerk", "buy") == 1


async def test_requests_with_the_headers_of_another_message_are_messages_of_their_own():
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


@pytest.mark.parametrize("world", ["alone", "client"])
async def test_another_message_with_the_same_idempotency_key_is_refused(world: str):
    heard: list[object] = []

    def hear(context: GrainCell) -> object:
        if not isinstance(context.message, str):
            return None
        heard.append(context.message)
        return context.message.upper()

    async with caller_in(world, [ClusterKind("hearer", Props.from_function(hear))]) as caller:
        answers = [await caller.request("1", "hearer", "one", idempotency_key="k") for _ in range(2)]
        with pytest.raises(GrainError) as refused:
            await caller.request("1", "hearer", "two", idempotency_key="k")

    assert (answers, heard, refused.value.code) == (["ONE", "ONE"], ["one"], "idempotency_key_reused")


async def test_what_is_no_method_of_the_contract_cannot_be_called(caller: Cluster):
    cart: Any = caller.grain(Cart, "c")

    assert repr(cart) == "<grain cart/'c'>"
    with pytest.raises(AttributeError, match="'grain Cart' object has no attribute 'counts'"):
        _ = cart.counts


async def test_a_hundred_callers_at_once_are_all_answered(caller: Cluster):
    cart = caller.grain(Cart, "c")

    answers = await asyncio.gather(*(cart.add("tea") for _ in range(100)))

    assert sorted(answers) == list(range(1, 101))


@pytest.mark.short_lease
async def test_a_call_without_bytes_keeps_no_later_one_from_finding_the_grain():
    async with cluster_of(2, kinds=[Cart], client=True, config=ClusterConfig(lease=LEASE)) as fixture:
        await fixture.members[0].grain(Cart, "c").add("tea")
        cart: Any = fixture.client.grain(Cart, "c", timeout=20.0)
        with pytest.raises(SerializationError):
            await cart.keep(object())

        await fixture.kill(fixture.owner_of("c", "cart"))

        assert await cart.add("tea") == 1


async def test_a_call_that_waits_for_its_process_to_come_back_has_the_arguments_that_it_was_made_with():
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
    """Counts calls before they begin, and refuses those without items."""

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


@pytest.mark.parametrize("world", WORLDS)
async def test_what_a_decorator_does_before_the_method_happens_once(world: str):
    async with caller_in(world, [Counting]) as caller:
        grain = caller.grain(Counting, "c")
        assert await grain.put(["tea"]) == 1

        with pytest.raises(GrainError, match="no items"):
            await grain.put([])

        assert await grain.count() == 2


@pytest.mark.parametrize("world", ["alone", "client"])
@pytest.mark.parametrize("by_sender", [False, True])
async def test_a_reentrant_method_that_answers_early_answers_its_own_caller(world: str, by_sender: bool):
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

    async with caller_in(world, [Desk]) as caller:
        desk = caller.grain(Desk, "a")

        assert list(await asyncio.gather(desk.early(), desk.plain())) == ["for ann", "for bob"]


async def test_a_stream_with_an_item_that_its_reader_refuses_has_run():
    class Numbers(Grain):
        async def all(self) -> AsyncIterator[int]:
            yield "one"  # type: ignore[misc]

    async with caller_in("alone", [Numbers]) as caller:
        with pytest.raises(SerializationError) as refused:
            await anext(caller.grain(Numbers, "a").all())

    assert refused.value.outcome is Outcome.RAN
