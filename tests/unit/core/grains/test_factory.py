"""Constructing grains with factories, dependency containers and resources."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Protocol, TypedDict

import anyio
import pytest

from dbgrains import (
    ActivationFailedError,
    CallCycleError,
    Cluster,
    ClusterConfig,
    ClusterIdentity,
    ConfigError,
    Context,
    Grain,
    GrainContext,
    SingleNodeIdentityLookup,
)
from tests.support.waiting import until


class Repository:
    def __init__(self, name: str = "repository") -> None:
        self.name = name


class Connection:
    """A resource: opened and closed."""

    def __init__(self, log: list[str]) -> None:
        self.log = log

    async def __aenter__(self) -> Connection:
        self.log.append("opened")
        return self

    async def __aexit__(self, *_: object) -> None:
        self.log.append("closed")


class Shop(Grain):
    def __init__(
        self, context: GrainContext, repository: Repository, identity: str, who: ClusterIdentity, limit: int = 7
    ) -> None:
        super().__init__(context)
        self.made_of = [repository.name, identity, str(who), str(limit)]

    async def ask(self) -> list[str]:
        return [*self.made_of, self.context.identity]

    async def leave(self) -> None:
        self.context.deactivate()


class Plain(Grain):
    def __init__(self, word: str = "default") -> None:
        self.word = word

    async def ask(self) -> str:
        return f"{self.word} of {self.context.identity}"

    async def leave(self) -> None:
        self.context.deactivate()


async def ask(kind: Any, cls: Any, *, leave: bool = False) -> Any:
    """Return the response of the grain "1" of `kind`."""
    async with Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[kind]) as cluster:
        grain = cluster.grain(cls, "1")
        answer = await grain.ask()
        if leave:
            await grain.leave()
            await until(lambda: not cluster.activation_count)
        return answer


class Container:
    """What knows how to make things, by their types."""

    def __init__(self, **things: Any) -> None:
        self.things = {Repository: Repository("provided"), int: 5, **things}

    def get(self, wanted: type) -> Any:
        return self.things[wanted]


async def test_container_injects_by_annotation():
    assert await ask(Shop.kind(provider=Container()), Shop) == ["provided", "1", "shop/1", "5", "1"]


async def test_function_provider_falls_back_to_defaults():
    def provide(wanted: type) -> Any:
        return Repository("made") if wanted is Repository else None

    assert await ask(Shop.kind(provider=provide), Shop) == ["made", "1", "shop/1", "7", "1"]


async def test_provided_value_is_awaited_or_entered():
    log: list[str] = []

    async def repository() -> Repository:
        return Repository("awaited")

    @asynccontextmanager
    async def opened() -> AsyncIterator[Repository]:
        log.append("opened")
        yield Repository("entered")
        log.append("closed")

    awaited = Shop.kind(provider=lambda wanted: repository() if wanted is Repository else None)
    entered = Shop.kind(provider=lambda wanted: opened() if wanted is Repository else None)

    assert (await ask(awaited, Shop))[0] == "awaited"
    assert (await ask(entered, Shop, leave=True))[0] == "entered"
    assert log == ["opened", "closed"]


class Logged(Protocol):
    log: list[str]


class Settings(TypedDict):
    region: str


class Audit(Grain):
    def __init__(self, connection: Logged, settings: Settings, extra: Any) -> None:
        self.made_of = [*connection.log, settings["region"], extra]

    async def ask(self) -> list[str]:
        return self.made_of


async def test_value_matching_protocol_is_not_entered():
    provider = {Logged: Connection(["shared"]), Settings: {"region": "eu"}, Any: "extra"}

    assert await ask(Audit.kind(provider=provider), Audit) == ["shared", "eu", "extra"]


async def test_context_manager_may_supply_protocol():
    provider = {Logged: nullcontext(Connection(["entered"])), Settings: {"region": "eu"}, Any: "extra"}

    assert await ask(Audit.kind(provider=provider), Audit) == ["entered", "eu", "extra"]


async def test_factories_get_declared_arguments():
    assert (
        await ask(Plain.kind(lambda context, identity: Plain(f"{context.kind}+{identity}")), Plain)
        == "plain+plain/1 of 1"
    )
    assert await ask(Plain.kind(lambda context: Plain(context.identity)), Plain) == "1 of 1"
    assert await ask(Plain.kind(lambda: Plain("nothing")), Plain) == "nothing of 1"
    assert await ask(Plain, Plain) == "default of 1"


async def test_factory_may_be_async_or_context_manager():
    log: list[str] = []

    async def made(context: GrainContext, identity: ClusterIdentity) -> Plain:
        return Plain("async")

    @asynccontextmanager
    async def resource(context: Context) -> AsyncIterator[Plain]:
        async with Connection(log):
            yield Plain("resource")

    @contextmanager
    def plain_resource(context: GrainContext) -> Iterator[Plain]:
        log.append("in")
        yield Plain("plain resource")
        log.append("out")

    assert await ask(Plain.kind(made), Plain) == "async of 1"
    assert await ask(Plain.kind(resource), Plain, leave=True) == "resource of 1"
    assert await ask(Plain.kind(plain_resource), Plain, leave=True) == "plain resource of 1"
    assert log == ["opened", "closed", "in", "out"]


async def test_resources_close_on_deactivation_or_failed_start():
    log: list[str] = []

    class Broken(Grain):
        def __init__(self, connection: Connection) -> None:
            self.connection = connection

        async def on_started(self) -> None:
            raise RuntimeError("not today")

        async def on_stopped(self) -> None:
            log.append("ended")

        async def ask(self) -> int:
            return 1

    @asynccontextmanager
    async def make() -> AsyncIterator[Broken]:
        async with Connection(log) as connection:
            yield Broken(connection)

    with pytest.raises(ActivationFailedError, match="not today"):
        await ask(Broken.kind(make), Broken)
    assert log == ["opened", "ended", "closed"]


async def test_missing_dependency_fails_activation():
    with pytest.raises(ActivationFailedError, match=r"the provider has no .*Repository.* for Shop\(repository=\)"):
        await ask(Shop.kind(provider=lambda wanted: None), Shop)


async def test_wrong_factory_result_fails_activation():
    with pytest.raises(ActivationFailedError, match="its factory returned Repository; expected a Plain"):
        await ask(Plain.kind(lambda: Repository()), Plain)


def test_unconstructible_grain_fails_registration():
    with pytest.raises(ConfigError, match="kind 'shop': Shop needs 'repository', and there is no provider"):
        Shop.kind()
    with pytest.raises(ConfigError, match="its factory needs 3 arguments"):
        Plain.kind(lambda a, b, c: Plain())
    with pytest.raises(ConfigError, match="expected a class or a function"):
        Plain.kind(Plain())  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="Repository is not a Plain; make it a subclass"):
        Plain.kind(Repository)
    with pytest.raises(ConfigError, match="this factory is a function"):
        Plain.kind(lambda: Plain(), provider=Container())
    with pytest.raises(ConfigError, match="expected get"):
        Shop.kind(provider=5)


async def test_subclass_works_as_factory():
    class Special(Plain):
        async def ask(self) -> str:
            return "special"

    assert await ask(Plain.kind(Special), Plain) == "special"


@pytest.mark.parametrize("ends_by", ["a failed task", "its cancel scope"])
async def test_resource_task_group_spares_other_grains(ends_by, caplog):
    fails, goes_on, log = asyncio.Event(), asyncio.Event(), []

    async def background():
        await fails.wait()
        raise ConnectionError("the service has gone")

    @asynccontextmanager
    async def session():
        try:
            if ends_by == "a failed task":
                async with asyncio.TaskGroup() as tasks:
                    task = tasks.create_task(background())
                    yield Session()
                    task.cancel()
            else:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(anyio.sleep_forever)
                    yield Session()
                    tasks.cancel_scope.cancel()
        finally:
            log.append("left")

    class Session(Grain):
        async def open(self) -> None: ...

        async def close(self) -> None:
            self.context.deactivate()

    class Account(Grain):
        async def book(self) -> str:
            log.append("waits")
            await goes_on.wait()
            return "booked"

    async with Cluster("shop", kinds=[Session.kind(session), Account]) as cluster:
        await cluster.grain(Session, "a").open()
        bookings = asyncio.gather(*(cluster.grain(Account, str(number)).book() for number in range(20)))
        await until(lambda: len(log) == 20)

        if ends_by == "a failed task":
            fails.set()
        else:
            await cluster.grain(Session, "a").close()
        await until(lambda: "left" in log and cluster.activation_count == 20)
        goes_on.set()

        assert await bookings == ["booked"] * 20
        assert ("the service has gone" in caplog.text) == (ends_by == "a failed task")


async def test_on_started_sees_resource_contextvar():
    tenant = ContextVar("tenant")

    class Shop(Grain):
        async def on_started(self) -> None:
            self.tenant = tenant.get()

        async def ask(self) -> str:
            return self.tenant

    @asynccontextmanager
    async def of_tenant():
        token = tenant.set("ada")
        yield Shop()
        tenant.reset(token)
        left.append(True)

    left = []
    async with Cluster("shop", kinds=[Shop.kind(of_tenant)]) as cluster:
        assert await cluster.grain(Shop, "a").ask() == "ada"

    assert left == [True]


@pytest.mark.parametrize("error", [ConnectionError, SystemExit, asyncio.CancelledError])
async def test_failed_resource_fails_only_its_activation(error):
    @asynccontextmanager
    async def broken():
        await asyncio.sleep(0)
        raise error("not today")
        yield

    with pytest.raises(ActivationFailedError, match=error.__name__):
        await ask(Plain.kind(broken), Plain)


def test_resource_closes_last_despite_mass_cancellation():
    log = []

    class Ledger(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            log.append("stopping")

    @asynccontextmanager
    async def book():
        yield Ledger()
        log.append("committed")

    async def serve(is_ready):
        async with Cluster("shop", kinds=[Ledger.kind(book)]) as cluster:
            await cluster.grain(Ledger, "a").open()
            is_ready.set()
            await asyncio.Event().wait()

    async def main():
        serving = asyncio.create_task(serve(is_ready := asyncio.Event()))
        await is_ready.wait()
        return serving

    asyncio.run(main())

    assert log == ["stopping", "committed"]


async def test_resource_runs_in_lifecycle_turns():
    log = []

    class Meter(Grain):
        async def read(self) -> None: ...

    class Store(Grain):
        async def put(self) -> None:
            log.append("stored")

    @asynccontextmanager
    async def meter(context):
        with pytest.raises(CallCycleError):
            await context.grain(Meter, "a").read()
        yield Meter()
        await cluster.grain(Store, "a").put()  # only turns may make calls while the last member stops

    async with Cluster("shop", kinds=[Meter.kind(meter), Store]) as cluster:
        await cluster.grain(Store, "a").put()
        await cluster.grain(Meter, "a").read()

    assert log == ["stored", "stored"]


async def test_interrupted_resource_close_warns(caplog):
    @asynccontextmanager
    async def hangs():
        yield Plain()
        await asyncio.Event().wait()

    async with Cluster("shop", kinds=[Plain.kind(hangs)], config=ClusterConfig(shutdown_timeout_s=0.3)) as cluster:
        await cluster.get("a", "plain")

    assert "on_stopped cancelled, because it took too long" in caplog.text


async def test_no_calls_while_failed_resource_closes(caplog):
    fails, is_closing, may_close, books = asyncio.Event(), asyncio.Event(), asyncio.Event(), []

    class Ledger(Grain):
        async def write(self, line: str) -> None:
            books[-1].append(line)

    async def reader():
        await fails.wait()
        fails.clear()
        raise ConnectionError

    @asynccontextmanager
    async def book():
        books.append([])
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(reader())
            try:
                yield Ledger()
            finally:
                reading.cancel()
                is_closing.set()
                await may_close.wait()

    async with Cluster("shop", kinds=[Ledger.kind(book)]) as cluster:
        ledger = cluster.grain(Ledger, "a")
        await ledger.write("first")
        fails.set()
        await is_closing.wait()

        writing = asyncio.create_task(ledger.write("second"))
        for _ in range(20):  # let the call run until it blocks
            await asyncio.sleep(0)
        may_close.set()
        await writing

    assert books == [["first"], ["second"]]
    assert "a resource of a grain has ended" in caplog.text
