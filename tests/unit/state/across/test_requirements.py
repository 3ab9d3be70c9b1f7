"""A class or a store with which a transaction across grains would not be atomic is refused early."""

from abc import abstractmethod

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    State,
    group_commit,
    oneway,
    readonly,
    reentrant,
    transaction,
)
from dbgrains.state.memory import MemoryStateStore


class Account(Grain, transactional=True):
    balance = State(int, default=100)

    async def deposit(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value

    @transaction(across=True)
    async def pay(self, to: "Account", amount: int) -> int:
        self.balance.value -= amount
        return await to.deposit(amount)


def test_an_override_without_the_mode_is_refused():
    with pytest.raises(ConfigError, match=r"Savings\.pay: it overrides a transaction across grains"):

        class Savings(Account):
            async def pay(self, to: Account, amount: int) -> int: ...


def test_a_mixin_that_hides_the_mode_is_refused():
    class Audited:
        async def pay(self, to: Account, amount: int) -> int: ...

    with pytest.raises(ConfigError, match="it overrides a transaction across grains"):

        class Savings(Audited, Account): ...


async def test_an_override_with_the_mode_can_extend_its_base():
    class Savings(Account):
        @transaction(across=True)
        async def pay(self, to: Account, amount: int) -> int:
            return await super().pay(to, amount + 1)

    async with Cluster("bank", kinds=[Account, Savings]) as cluster:
        assert await cluster.grain(Savings, "ada").pay(cluster.grain(Account, "bob"), 5) == 106


async def test_the_contract_need_not_have_the_mode():
    class Wallet(Grain):
        @abstractmethod
        async def give(self, to: Account) -> int: ...

    class CashWallet(Wallet, kind="wallet", transactional=True):
        @transaction(across=True)
        async def give(self, to: Account) -> int:
            return await to.deposit(1)

    async with Cluster("bank", kinds=[Account, CashWallet]) as cluster:
        assert await cluster.grain(Wallet, "ada").give(cluster.grain(Account, "bob")) == 101


@pytest.mark.parametrize("decorator", [group_commit, oneway, readonly, reentrant])
@pytest.mark.parametrize("is_above", [True, False])
def test_a_conflicting_decorator_is_refused(decorator, is_above):
    across = transaction(across=True)
    outer, inner = (decorator, across) if is_above else (across, decorator)
    with pytest.raises(ConfigError, match=f"@{decorator.__name__}"):

        class Wallet(Grain, transactional=True):
            @outer
            @inner
            async def give(self, to: Account) -> None: ...


def test_a_hook_is_refused():
    with pytest.raises(ConfigError, match="a hook cannot have across=True"):

        class Wallet(Grain, transactional=True):
            @transaction(across=True)
            async def on_receive(self, message: object) -> None: ...


def test_a_block_is_refused():
    with pytest.raises(TypeError, match="only for a decorator"):
        transaction(Account(), across=True)


async def test_a_store_whose_write_would_be_bypassed_is_refused_at_the_start():
    class Encrypting(MemoryStateStore):
        async def write(self, activation, version, write):
            return await super().write(activation, version, write)

    cluster = Cluster("bank", kinds=[Account])
    cluster.states = Encrypting()
    with pytest.raises(ConfigError, match=r"Account\.pay: across=True needs .* must also define `write_several`"):
        await cluster.start_member()
