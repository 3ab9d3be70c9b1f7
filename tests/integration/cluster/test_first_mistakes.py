"""The message for a common mistake names a fix, and that fix works."""

import pytest

from dbgrains import Cluster, ConfigError, Grain, GrainError, State, StateList, StateMap, readonly, reentrant, workflow
from tests.support.waiting import until


def unmarked(method):
    return method


@pytest.mark.parametrize(
    ("outer", "inner", "advice", "fixes"),
    [
        (unmarked, unmarked, "@reentrant, or", [reentrant]),
        (unmarked, readonly, "@reentrant instead of @readonly, or", [reentrant]),
        (readonly, unmarked, "@readonly or @reentrant, or", [readonly, reentrant]),
    ],
)
async def test_cycle_advises_only_decorators_that_help(outer, inner, advice, fixes):
    async def place(decorator):
        class Order(Grain):
            @outer
            async def place(self) -> int:
                return await self.context.grain(Order, "17").total()

            @decorator
            async def total(self) -> int:
                return 30

        async with Cluster("shop", kinds=[Order]) as cluster:
            return await cluster.grain(Order, "17").place()

    with pytest.raises(GrainError, match=f"Make order.total {advice}"):
        await place(inner)
    for fix in fixes:
        assert await place(fix) == 30


@pytest.mark.parametrize(
    ("option", "hint"),
    [
        ("idle_timeout", "did you mean 'idle_timeout_s'"),
        ("turn_timeout", "did you mean 'turn_timeout_s'"),
        ("keep_keys_s", "did you mean 'keep_keys'"),
        ("ttl", "expected one of .*idle_timeout_s.*forget_after"),
    ],
)
def test_unknown_option_of_kind_names_known_ones(option, hint):
    class Cart(Grain):
        async def ping(self) -> None: ...

    with pytest.raises(ConfigError, match=f"kind 'cart': .* '{option}'; {hint}"):
        Cart.kind(**{option: 600})


@pytest.mark.parametrize(
    ("state", "attribute"),
    [(State(int, default=0), "value"), (StateMap(str, int), "put"), (StateList(int, maxlen=5), "append")],
)
async def test_state_from_init_names_class_body(state, attribute):
    class Account(Grain):
        def __init__(self) -> None:
            self.state = state

        async def use(self) -> None:
            getattr(self.state, attribute)

    async with Cluster("bank", kinds=[Account]) as cluster:
        with pytest.raises(GrainError, match=f"AttributeError: .*'{attribute}'; declare state in the class body"):
            await cluster.grain(Account, "ada").use()


async def test_change_in_readonly_method_names_decorator():
    class Account(Grain, transactional=True):
        balance = State(int, default=0)

        @readonly
        async def add(self) -> None:
            self.balance.value += 1

    async with Cluster("bank", kinds=[Account]) as cluster:
        with pytest.raises(GrainError, match=r"in a @readonly method\. Remove that decorator"):
            await cluster.grain(Account, "ada").add()


async def test_bug_in_step_explains_the_wait(caplog):
    async def ship(order: str) -> str:
        return order + 1

    class Order(Grain):
        @workflow
        async def fulfil(self) -> None:
            await workflow.step("ship", ship, "17")

    async with Cluster("shop", kinds=[Order]) as cluster:
        await cluster.grain(Order, "17").fulfil.start()

        await until(lambda: "workflow.options(attempts=" in caplog.text)
        assert "can only concatenate str" in caplog.text
