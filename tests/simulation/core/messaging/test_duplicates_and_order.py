"""A remote call runs once and in order, and its error is retryable only if a retry is safe."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from dbgrains import (
    PID,
    ClusterKind,
    DbgrainsError,
    Grain,
    GrainError,
    Props,
    Started,
    State,
    Topics,
    cancellable,
    oneway,
    readonly,
    reentrant,
)
from dbgrains.asgi import http_status
from dbgrains.errors import ActorFailedError, NotHereError, Outcome, StorageUnavailableError
from dbgrains.model.headers import IDEMPOTENCY_HEADER
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client


class Account(Grain, transactional=False):
    total = State(int, default=0)

    async def add(self) -> None:
        await self.total.save(self.total.value + 10)

    @oneway
    async def add_soon(self) -> None:
        await self.add()

    @readonly
    async def balance(self) -> int:
        return self.total.value

    async def fail(self) -> None:
        raise StorageUnavailableError("away")

    async def add_and_fail(self) -> None:
        await self.add()
        await self.context.grain(Account, "other").fail()

    @cancellable
    async def pay_and_think(self) -> None:
        await self._with_new_key().add()
        await asyncio.Event().wait()

    async def fail_like_a_library(self) -> None:
        raise type("OverloadedError", (Exception,), {})

    async def fail_while_saving(self) -> None:
        await asyncio.gather(self.add(), self.fail())

    async def fail_before_a_task_saves(self) -> None:
        async def add_later():
            await asyncio.sleep(0.5)
            await self.add()

        await asyncio.gather(add_later(), self.context.grain(Account, "other").fail())

    async def send_and_fail(self, how: str) -> None:
        if how == "spawn":
            account = await self.context.cluster.get("a", "account")
            self.context.spawn(
                Props.from_function(lambda child: isinstance(child.message, Started) and child.send(account, "add"))
            )
        elif waiting := getattr(self.context, how)(await self.context.cluster.get("a", "account"), "add"):
            await waiting
        await self.fail()

    @readonly
    async def read_all(self) -> None:
        await asyncio.gather(*(self.context.grain(Account, name).fail() for name in "xy"))

    async def fail_while_paying(self) -> None:
        self.context.reenter_after(self.context.grain(Account, "a").add(), lambda _: None)
        await self.fail()

    async def call_and_fail(self, method: str) -> None:
        await getattr(self._with_new_key(), method)()
        await self.fail()

    def _with_new_key(self) -> Account:
        """A second run of the calling method would be visible, because its key differs."""
        return self.context.grain(Account, "a", idempotency_key=str(self.context.system.random.random()))

    async def on_receive(self, message):
        if message == "gather":
            return await self.fail_before_a_task_saves()
        await asyncio.gather(self.add())
        if message == "add":
            return None
        if message == "forward":
            return self.context.forward(await self.context.cluster.get("p", "payer"))
        if message == "fail":
            await self.fail()
        system = self.context.system
        return system.root.request(PID(system.address, "gone"), message, self.context.sender.pid())


class Desk(Grain):
    def __init__(self) -> None:
        self.woken = asyncio.Event()
        self.numbers = []

    async def wait(self) -> None:
        await self.woken.wait()

    @reentrant
    async def wake(self) -> None:
        self.woken.set()

    async def put(self, number: int, takes_s: float = 0.0) -> None:
        self.numbers.append(number)
        await asyncio.sleep(takes_s)

    @reentrant
    async def put_beside(self, number: int) -> None:
        await self.put(number, 0.05)

    @reentrant
    async def own_key(self) -> str:
        await self.woken.wait()
        return self.context.headers[IDEMPOTENCY_HEADER]

    async def close(self) -> None:
        self.context.deactivate()
        await self.put(0, 0.1)

    async def begun(self) -> list[int]:
        return self.numbers

    async def each(self) -> AsyncIterator[int]:
        for number in self.numbers:
            yield number


async def pay_and_fail(context):
    if context.message == "pay":
        await context.grain(Account, "a").add()
    if context.message == "pay later":
        context.reenter_after(context.grain(Account, "a").add(), lambda _: Account.fail(None))
    elif isinstance(context.message, str):
        raise StorageUnavailableError("away")


PAYER = ClusterKind("payer", Props.from_function(pay_and_fail))


def as_client(seed, program, *, members="a", desk=Desk):
    async def scenario(simulation):
        client = await start_with_client(simulation, members)
        await client.process.run(program(client.cluster, simulation))

    Simulation(Stage(kinds=lambda _: [Account, PAYER, desk], extensions=lambda _: [Topics()]), seed=seed).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        lambda shop: shop.grain(Account, "a", idempotency_key="k").add_and_fail(),
        lambda shop: shop.grain(Account, "front", idempotency_key="k").call_and_fail("add_and_fail"),
        lambda shop: shop.grain(Account, "front", idempotency_key="k").call_and_fail("add"),
        lambda shop: shop.grain(Account, "front", idempotency_key="k").call_and_fail("add_soon"),
        lambda shop: shop.grain(Account, "a", idempotency_key="k").fail_while_saving(),
        lambda shop: shop.grain(Account, "front", idempotency_key="k").fail_while_paying(),
        lambda shop: shop.grain(Account, "a", idempotency_key="k").fail_before_a_task_saves(),
        lambda shop: shop.grain(Account, "front", idempotency_key="k").send_and_fail("send"),
        lambda shop: shop.grain(Account, "front", idempotency_key="k").send_and_fail("send_wait"),
        lambda shop: shop.grain(Account, "front", idempotency_key="k").send_and_fail("spawn"),
        lambda shop: shop.request("a", "account", "gather", idempotency_key="k"),
        lambda shop: shop.request("p", "payer", "pay", idempotency_key="k"),
        lambda shop: shop.request("p", "payer", "pay later", idempotency_key="k"),
        lambda shop: shop.request("a", "account", "forward", idempotency_key="k"),
        lambda shop: shop.request("a", "account", "fail", idempotency_key="k"),
    ],
)
def test_partial_keyed_call_is_not_rerun(seed, call):
    async def program(shop, simulation):
        for _attempt in range(2):
            with pytest.raises(ActorFailedError) as raised:
                await call(shop)
            assert (raised.value.retryable, http_status(raised.value)) == (False, 500)
            await simulation.sleep(1)

        assert await shop.grain(Account, "a").balance() == 10

    as_client(seed, program)


@pytest.mark.parametrize("method", ["balance", "fail", "read_all"])
def test_call_without_effects_is_retryable(seed, method):
    async def program(shop, _):
        with pytest.raises(GrainError) as raised:
            await shop.grain(Account, "front").call_and_fail(method)

        assert (raised.value.retryable, http_status(raised.value)) == (True, 503)

    as_client(seed, program)


@pytest.mark.parametrize("key", [None, "k"])
def test_request_passed_to_dead_actor_runs_once(seed, key):
    async def program(shop, _):
        with pytest.raises(NotHereError) as raised:
            await shop.request("a", "account", "pass on", idempotency_key=key)

        assert raised.value.outcome is Outcome.RAN
        assert await shop.grain(Account, "a").balance() == 10

    as_client(seed, program)


@pytest.mark.slow
def test_no_retry_after_key_expiry(seed):
    async def program(shop, simulation):
        await shop.grain(Desk, "d").begun()
        loop = asyncio.get_running_loop()
        loop.call_later(0.1, simulation.network.cut, "client", "a")
        loop.call_later(65, simulation.network.heal, "client", "a")

        with pytest.raises(DbgrainsError) as raised:
            await shop.grain(Desk, "d", timeout=120, idempotency_key="k").put(1, 0.2)

        assert raised.value.outcome is Outcome.MAY_HAVE_RUN
        assert await shop.grain(Desk, "d").begun() == [1]

    as_client(seed, program)


@pytest.mark.parametrize("is_active", [False, True])
def test_reentrant_call_wakes_simultaneous_turn(seed, is_active):
    async def program(shop, _):
        desk = shop.grain(Desk, "d")
        if is_active:
            await desk.begun()

        answers = await asyncio.gather(desk.wait(), desk.wake())

        assert answers == [None, None]

    as_client(seed, program)


@pytest.mark.slow
@pytest.mark.parametrize("first_takes_s", [0.0, 0.3])
def test_reentrant_calls_start_in_order(seed, first_takes_s):
    async def program(shop, _):
        desk = shop.grain(Desk, "d")
        await desk.begun()

        burst = asyncio.gather(desk.put(0, first_takes_s), *map(desk.put_beside, range(1, 900)))
        await shop.grain(Desk, "other").begun()
        await asyncio.gather(burst, desk.put_beside(900))

        assert await desk.begun() == list(range(901))

    as_client(seed, program)


def test_stream_works_with_turn_timeout(seed):
    async def program(shop, _):
        await shop.grain(Desk, "d").put(1)

        assert [number async for number in shop.grain(Desk, "d").each()] == [1]

    as_client(seed, program, desk=Desk.kind(turn_timeout_s=5))


@pytest.mark.gate
@pytest.mark.parametrize("offset", thorough_after_first(range(7)))
def test_order_survives_relay_reconnect(seed, offset):
    async def program(shop, simulation):
        desk = shop.grain(Desk, "d", timeout=20)
        await desk.begun()
        home = simulation.owner("d", "desk").name
        simulation.network.reject("client", home)
        await shop.grain(Desk, "d", timeout=20, idempotency_key="finds the relay").begun()

        await simulation.sleep(0.5)
        simulation.network.break_streams(home)
        await simulation.sleep(offset * 0.001)
        calls = []
        for number in range(200):
            calls.append(asyncio.create_task(desk.put(number)))
            await simulation.sleep(0.0002)
        errors = await asyncio.gather(*calls, return_exceptions=True)

        answered = [number for number, error in enumerate(errors) if error is None]
        assert len(answered) > 100
        assert [number for number in await desk.begun() if number in answered] == answered

    as_client(seed + offset, program, members="abc")


def test_reentrant_method_sees_own_headers(seed):
    async def program(shop, _):
        ann, bob = (shop.grain(Desk, "d", idempotency_key=name) for name in ("ann", "bob"))

        key, *_ = await asyncio.gather(ann.own_key(), bob.put(1, 0.2), bob.wake())

        assert key.endswith("ann")

    as_client(seed, program)


def test_cancelled_call_with_effects_is_not_rerun(seed):
    async def program(shop, simulation):
        for _ in range(2):
            with pytest.raises(DbgrainsError):
                await shop.grain(Account, "front", timeout=2, idempotency_key="k").pay_and_think()
            await simulation.sleep(2)

        assert await shop.grain(Account, "a").balance() == 10

    as_client(seed, program)


def test_error_name_does_not_imply_retryable(seed):
    async def program(shop, _):
        with pytest.raises(GrainError) as raised:
            await shop.grain(Account, "a").fail_like_a_library()

        assert not raised.value.retryable

    as_client(seed, program)


def test_reentrant_call_after_deactivate_reactivates(seed):
    async def program(shop, _):
        desk = shop.grain(Desk, "d")

        await asyncio.gather(desk.close(), desk.put_beside(1))

        assert await desk.begun() == [1]

    as_client(seed, program)
