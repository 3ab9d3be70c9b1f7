"""Makes mistakes whose messages were reworded, and prints what a handler can rely on: class, code and outcome."""

from dbgrains import (
    CallCycleError,
    Cluster,
    ConfigError,
    Grain,
    GrainError,
    RedisProvider,
    State,
    StateList,
    StateMap,
    readonly,
    workflow,
)
from dbgrains.testing import virtual_clock


def show(mistake, error):
    details = [getattr(error, name, None) for name in ("code", "outcome", "retryable")]
    print(f"{mistake}:", type(error).__name__, *details)


async def ship(order: str) -> None: ...


class Order(Grain):
    def __init__(self) -> None:
        self.count, self.prices, self.notes = State(int, default=0), StateMap(str, int), StateList(str, maxlen=5)

    async def place(self, method: str) -> None:
        try:
            await getattr(self.context.grain(Order, "17"), method)()
        except CallCycleError as error:
            show(f"cycle to {method}", error)
            raise

    async def total(self) -> None: ...

    @readonly
    async def status(self) -> None: ...

    async def use(self, state: str, attribute: str) -> None:
        getattr(getattr(self, state), attribute)

    async def probe(self) -> bool:
        return hasattr(self.count, "value")

    @workflow
    async def fulfil(self) -> str:
        try:
            await workflow.options(attempts=1).step("ship", ship)
        except TypeError as error:
            return type(error).__name__
        return "shipped"


async def main():
    for mistake, make in {
        "misspelled option": lambda: Order.kind(idle_timeout=600),
        "unknown option": lambda: Order.kind(ttl=600),
        "empty URL": lambda: RedisProvider(""),
    }.items():
        try:
            make()
        except ConfigError as error:
            show(mistake, error)

    async with Cluster("shop", kinds=[Order]) as cluster:
        order = cluster.grain(Order, "17")
        for mistake, call in {
            "caller of a cycle": lambda: order.place("total"),
            "caller of a cycle to @readonly": lambda: order.place("status"),
            "State in __init__": lambda: order.use("count", "value"),
            "StateMap in __init__": lambda: order.use("prices", "put"),
            "StateList in __init__": lambda: order.use("notes", "append"),
        }.items():
            try:
                await call()
            except GrainError as error:
                show(mistake, error)
        print("hasattr:", await order.probe())
        print("missing argument of a step:", await order.fulfil())


virtual_clock.run(main())
