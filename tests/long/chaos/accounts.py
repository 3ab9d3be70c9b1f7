"""Accounts: grains whose every change is stored with its name, so that a history can be judged to the last call."""

import msgspec

from dbgrains import Grain, State, StateList, transaction

CHANGES_MAX = 10_000
"""Names that an account keeps: more than it gets in the time for which a cluster lives in these tests."""


class Statement(msgspec.Struct, frozen=True):
    """What an account answers after a change: how many it has had, what is in it, and who says so."""

    changes: int
    balance: int
    token: int
    member: str


class Book(msgspec.Struct, frozen=True):
    """The names of all changes, in their order, and what they came to."""

    changes: list[str]
    balance: int


class Account(Grain, transactional=False):
    """Money, and the names of the calls that changed it, in their order."""

    balance = State(int, default=0)
    book = StateList(str, maxlen=CHANGES_MAX)

    @transaction
    async def put(self, call: str, amount: int) -> Statement:
        """Add money."""
        await self._change(call, amount)
        return self._statement()

    @transaction
    async def send(self, call: str, amount: int, to: str) -> Statement:
        """Take money out, and have another account receive it."""
        await self._change(call, -amount)
        await self.outbox.call(self.context.cluster.grain(Account, to).receive, call, amount)
        return self._statement()

    @transaction
    async def receive(self, call: str, amount: int) -> None:
        """Called by the outbox of another account."""
        await self._change(call, amount)

    async def read(self) -> Book:
        """All that is stored."""
        return Book(list(self.book), self.balance.value)

    async def _change(self, call: str, amount: int) -> None:
        self.balance.value += amount
        await self.book.append(call)

    def _statement(self) -> Statement:
        return Statement(len(self.book), self.balance.value, self.context.token, self.context.system.id)
