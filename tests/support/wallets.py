"""Wallets that pay each other with transactions across grains, and the checks of their books.

No money enters or leaves, so every audit must see the same total. The simulator, real processes and `make proof` all
run this.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from random import Random

import msgspec

from dbgrains import Cluster, DbgrainsError, Grain, GrainError, Outcome, State, StateMap, readonly, transaction

WALLETS = 5
OPENING_BALANCE = 100
TOTAL = WALLETS * OPENING_BALANCE


class Payment(msgspec.Struct, frozen=True):
    number: int
    payer: int
    payee: int
    cents: int
    is_refused: bool
    """By the payee, after both wallets have changed."""
    has_notice: bool
    """True if the payee stores a job with its credit."""

    @classmethod
    def numbered(cls, number: int, *, may_be_refused: bool = True) -> Payment:
        draw = Random(number)
        payer, payee = draw.sample(range(WALLETS), 2)
        is_refused = draw.random() < 0.1 and may_be_refused
        return cls(number, payer, payee, draw.randint(1, 30), is_refused, has_notice=draw.random() < 0.1)


class Books(msgspec.Struct):
    balance: int
    entries: dict[int, int]
    """The cents of each payment."""
    notices_due: int


class Wallet(Grain, transactional=True):
    balance = State(int, default=OPENING_BALANCE)
    entries = StateMap(int, int)
    notices_due = State(int, default=0)
    visits = State(int, default=0)

    async def credit(self, payment: Payment) -> None:
        await self._book(payment.number, payment.cents)
        if payment.has_notice:
            self.notices_due.value += 1
            await self.outbox.call(self.send_notice)
        if payment.is_refused:
            raise GrainError("the payment is not welcome", code="refused")

    async def send_notice(self) -> None:
        self.notices_due.value -= 1

    async def visit(self) -> str:
        """An ordinary write, which competes with those of payments. Returns the member."""
        self.visits.value += 1
        return self.context.system.id

    @readonly
    async def get(self) -> int:
        return self.balance.value

    @readonly
    async def books(self) -> Books:
        entries = {number: cents async for number, cents in self.entries.items()}
        return Books(self.balance.value, entries, self.notices_due.value)

    async def _book(self, number: int, cents: int) -> None:
        self.balance.value += cents
        await self.entries.put(number, await self.entries.get(number, 0) + cents)

    @transaction(across=True)
    async def pay(self, to: Wallet, payment: Payment) -> None:
        await self._book(payment.number, -payment.cents)
        await to.credit(payment)

    async def pay_later(self, to: Wallet, payment: Payment) -> None:
        await self.outbox.call(self.pay, to, payment)


class Auditor(Grain, transactional=True):
    @transaction(across=True)
    async def total(self, wallets: list[Wallet]) -> int:
        return sum(await asyncio.gather(*(wallet.get() for wallet in wallets)))


def kinds():
    return [Wallet, Auditor]


class Payers:
    """Sends requests, and remembers what their answers have promised. A request that raises may be sent again."""

    def __init__(self, client: Cluster, *, timeout_s: float | None = None) -> None:
        self._client, self._timeout_s = client, timeout_s
        self._payments: dict[int, Payment] = {}
        self._is_stored: dict[int, bool] = {}
        """For each payment whose outcome is known."""
        self._is_open = True
        self._numbers = itertools.count()
        self.wrong_totals: list[int] = []
        self.audits = 0
        self.errors = Counter[str]()

    @property
    def paid(self) -> int:
        return sum(self._is_stored.values())

    def wallet(self, number: int, key: str | None = None) -> Wallet:
        return self._client.grain(Wallet, number, timeout=self._timeout_s, idempotency_key=key)

    # --- requests -----------------------------------------------------------------------------------------

    async def pay_with_key(self, number: int) -> None:
        payment = Payment.numbered(number)
        await self._send(self.wallet(payment.payer, str(number)).pay, payment)

    async def pay_as_job(self, number: int) -> None:
        payment = Payment.numbered(number, may_be_refused=False)
        await self._send(self.wallet(payment.payer, str(number)).pay_later, payment)

    async def pay_without_key(self, number: int) -> None:
        """The only request that must not be sent again."""
        payment = Payment.numbered(number)
        try:
            await self._send(self.wallet(payment.payer).pay, payment)
        except DbgrainsError as error:
            if error.outcome is not Outcome.MAY_HAVE_RUN:
                self._is_stored[number] = False
            raise

    async def audit(self, number: int) -> None:
        auditor = self._client.grain(Auditor, number % 3, timeout=self._timeout_s)
        total = await auditor.total([self.wallet(one) for one in range(WALLETS)])
        self.audits += 1
        if total != TOTAL:
            self.wrong_totals.append(total)

    async def visit(self, number: int) -> None:
        await self.wallet(Random(number).randrange(WALLETS)).visit()

    async def _send(self, method: Callable[[Wallet, Payment], Awaitable[None]], payment: Payment) -> None:
        self._payments[payment.number] = payment
        try:
            await method(self.wallet(payment.payee), payment)
        except GrainError as error:
            if error.code != "refused":
                raise
            self._is_stored[payment.number] = False
        else:
            self._is_stored[payment.number] = True

    # --- load ---------------------------------------------------------------------------------------------

    async def run(self, draw: Random, *, pause_s: float) -> None:
        """Make all kinds of requests until `close`. Each keyed one is repeated until it has an answer."""
        payments = [self.pay_with_key] * 6 + [self.pay_without_key] * 3 + [self.pay_as_job]
        async with asyncio.TaskGroup() as customers:
            for requests in (payments, payments, payments, [self.audit], [self.visit]):
                customers.create_task(self._make_requests(requests, draw, pause_s))

    def close(self) -> None:
        self._is_open = False

    async def _make_requests(self, requests, draw: Random, pause_s: float) -> None:
        while self._is_open:
            request, number, is_done = draw.choice(requests), next(self._numbers), False
            while not is_done:
                try:
                    await request(number)
                    is_done = True
                except DbgrainsError as error:
                    self.errors[getattr(error, "type_name", "") or type(error).__name__] += 1
                    is_done = request not in (self.pay_with_key, self.pay_as_job)
                await asyncio.sleep(draw.uniform(0, 2 * pause_s))

    # --- checks -------------------------------------------------------------------------------------------

    def excuse_lost_writes(self) -> None:
        """The database may have lost any payment so far, but only as a whole."""
        self._is_stored = {number: False for number, is_stored in self._is_stored.items() if not is_stored}

    async def violations(self) -> list[str]:
        """Each starts with the name of its check. Call it while no request runs. Jobs that wait also count."""
        return list(self._violations([await self.wallet(number).books() for number in range(WALLETS)]))

    async def settled_violations(self, timeout_s: float) -> list[str]:
        """The violations that remain after the jobs have had `timeout_s` to run."""
        clock = asyncio.get_running_loop().time
        found, deadline = ["no answer: the books cannot be read"], clock() + timeout_s
        while True:
            with suppress(DbgrainsError):
                found = await self.violations()
            if not found or self.wrong_totals or clock() > deadline:
                return found
            await asyncio.sleep(0.5)

    def _violations(self, all_books: list[Books]) -> Iterator[str]:
        yield from (f"audit saw another total: {total} instead of {TOTAL}" for total in self.wrong_totals)
        entries = defaultdict[int, dict[int, int]](dict)
        for wallet, books in enumerate(all_books):
            if books.balance != OPENING_BALANCE + sum(books.entries.values()):
                yield f"balance differs from entries: wallet {wallet} has {books.balance}"
            if books.notices_due:
                yield f"participant's job not applied once: wallet {wallet} has {books.notices_due} notices due"
            for number, cents in books.entries.items():
                entries[number][wallet] = cents
        for number, payment in self._payments.items():
            found = entries[number]
            if found and found != {payment.payer: -payment.cents, payment.payee: payment.cents}:
                yield f"payment halved or doubled: {payment} left {found}"
            elif found and (payment.is_refused or self._is_stored.get(number) is False):
                yield f"failed payment stored: {payment}"
            elif not found and self._is_stored.get(number):
                yield f"payment lost: {payment}"

    def __str__(self) -> str:
        return f"{self.paid:,} payments and {self.audits:,} audits across grains"
