"""Wallets that pay each other with transactions across grains, and the checks of their books.

No money enters or leaves, so every audit must see the same total. A payment takes one of several routes, on which the
wallets join late, in any order, and so deadlock. It is dated by a shared read of the calendar. Closing a day counts the
dated payments, so none may get that date afterwards. The simulator, real processes and `make proof` all run this.
"""

import asyncio
import itertools
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from random import Random

import msgspec

from dbgrains import (
    Cluster,
    DbgrainsError,
    Grain,
    GrainError,
    Outcome,
    State,
    StateMap,
    TransactionAbortedError,
    idempotent,
    readonly,
    transaction,
)

WALLETS = 5
OPENING_BALANCE = 100
TOTAL = WALLETS * OPENING_BALANCE
TELLERS = 4


class Route(StrEnum):
    ARGUMENT = "the payer gets the payee as an argument"
    LATE = "the payer finds the payee"
    RELAY = "a teller calls the payer, which calls the payee"
    UPGRADE = "a teller reads the payer's balance, and then replaces it"
    CONCURRENT = "a teller calls both wallets concurrently"
    STUBBORN = "a teller calls both wallets, and catches an abort"


ALL_ROUTES = tuple(Route)
ONLY_ARGUMENTS = (Route.ARGUMENT,)
"""For a cluster in which a member of 0.11.0 may coordinate. No grain joins late."""
TELLER_CALLS_BOTH = (Route.ARGUMENT, Route.UPGRADE, Route.CONCURRENT, Route.STUBBORN)
"""For a cluster in which members of 0.11.0 host only wallets."""


class Payment(msgspec.Struct, frozen=True):
    number: int
    payer: int
    payee: int
    cents: int
    is_refused: bool
    """By the payee, after both wallets have changed."""
    has_notice: bool
    """True if the payee stores a job with its credit."""
    route: Route = Route.ARGUMENT

    @classmethod
    def numbered(cls, number: int, routes: Sequence[Route], *, may_be_refused: bool = True) -> Payment:
        draw = Random(number)
        payer, payee = draw.sample(range(WALLETS), 2)
        is_refused = draw.random() < 0.1 and may_be_refused
        return cls(number, payer, payee, draw.randint(1, 30), is_refused, draw.random() < 0.1, draw.choice(routes))


class Books(msgspec.Struct):
    balance: int
    entries: dict[int, int]
    """The cents of each payment."""
    notices_due: int
    days: dict[int, int]
    """The day of each dated payment from this wallet."""


class Runs(msgspec.Struct):
    """How a teller's method has run."""

    count: int
    had_fresh_arguments: bool


class Wallet(Grain, transactional=True):
    balance = State(int, default=OPENING_BALANCE)
    entries = StateMap(int, int)
    notices_due = State(int, default=0)
    visits = State(int, default=0)
    days = StateMap(int, int)
    dated = State(int, default=0)

    async def debit(self, payment: Payment, day: int, seen_balance: int | None = None) -> None:
        if seen_balance is not None:  # it undoes any payment since that read
            self.balance.value = seen_balance
        await self._book(payment.number, -payment.cents)
        await self.days.put(payment.number, day)
        self.dated.value += 1

    async def pass_on(self, payment: Payment, day: int) -> None:
        await self.debit(payment, day)
        await self.context.grain(Wallet, payment.payee).credit(payment)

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
    async def count_dated(self) -> int:
        return self.dated.value

    @readonly
    async def books(self) -> Books:
        entries = {number: cents async for number, cents in self.entries.items()}
        days = {number: day async for number, day in self.days.items()}
        return Books(self.balance.value, entries, self.notices_due.value, days)

    async def _book(self, number: int, cents: int) -> None:
        self.balance.value += cents
        await self.entries.put(number, await self.entries.get(number, 0) + cents)

    @transaction(across=True)
    async def pay(self, to: Wallet, payment: Payment) -> None:
        await self._book(payment.number, -payment.cents)
        await to.credit(payment)

    @transaction(across=True)
    async def find_and_pay(self, payment: Payment) -> None:
        await self.pass_on(payment, await self.context.grain(Calendar, 0).today())

    async def pay_later(self, payment: Payment) -> None:
        method, *arguments = _call_of(payment, self.context.grain, self.context.grain)
        await self.outbox.call(method, *arguments)


class Calendar(Grain, transactional=True):
    day = State(int, default=0)
    closings = StateMap(int, int)
    """The number of payments until the end of each day."""

    @readonly
    async def today(self) -> int:
        return self.day.value

    @transaction(across=True)
    async def close_day(self, order: list[int]) -> None:
        counts = [await self.context.grain(Wallet, number).count_dated() for number in order]
        await self.closings.put(self.day.value, sum(counts))
        self.day.value += 1

    async def peek(self, wallet: Wallet) -> int:
        """An ordinary method, which can be part of a deadlock."""
        return await wallet.get()

    @readonly
    async def closed_days(self) -> dict[int, int]:
        return {day: count async for day, count in self.closings.items()}


class Teller(Grain, transactional=True):
    """Has no state."""

    async def on_started(self) -> None:
        self._runs = Counter[int]()

    @transaction(across=True)
    async def transfer(self, payment: Payment, marks: list[str]) -> Runs:
        """`marks` is sent empty."""
        self._runs[payment.number] += 1
        runs = Runs(self._runs[payment.number], had_fresh_arguments=not marks)
        marks.append("has run")
        payer, payee = (self.context.grain(Wallet, number) for number in (payment.payer, payment.payee))
        day = await self.context.grain(Calendar, 0).today()
        if payment.number % 7 == 0:  # long enough to close the day, unless it is held
            await asyncio.sleep(0.05)
        match payment.route:
            case Route.RELAY:
                await payer.pass_on(payment, day)
            case Route.UPGRADE:
                balance = await payer.get()
                await payee.credit(payment)
                await payer.debit(payment, day, balance)
            case Route.CONCURRENT:
                await asyncio.gather(payer.debit(payment, day), payee.credit(payment))
            case Route.STUBBORN:
                await payer.debit(payment, day)
                with suppress(TransactionAbortedError):
                    await payee.credit(payment)
        return runs


class Auditor(Grain, transactional=True):
    @transaction(across=True)
    async def total(self, wallets: list[Wallet]) -> int:
        return sum(await asyncio.gather(*(wallet.get() for wallet in wallets)))

    @idempotent
    @transaction(across=True)
    async def find_total(self, order: list[int]) -> int:
        return sum([await self.context.grain(Wallet, number).get() for number in order])


def kinds():
    return [Wallet, Auditor, Calendar, Teller]


def _call_of(payment: Payment, receiver, grain) -> tuple:
    """The method that makes a payment, and its arguments. `receiver` and `grain` create references."""
    match payment.route:
        case Route.ARGUMENT:
            return receiver(Wallet, payment.payer).pay, grain(Wallet, payment.payee), payment
        case Route.LATE:
            return receiver(Wallet, payment.payer).find_and_pay, payment
        case _:
            return receiver(Teller, payment.number % TELLERS).transfer, payment, []


def _is_deadlock(error: DbgrainsError) -> bool:
    return "deadlock" in str(error)


class Payers:
    """Sends requests, and remembers what their answers have promised. A request that raises may be sent again."""

    def __init__(self, client: Cluster, *, timeout_s: float | None = None, routes: Sequence[Route] = ALL_ROUTES):
        self._client, self._timeout_s, self._routes = client, timeout_s, routes
        self.joins_late = routes != ONLY_ARGUMENTS
        self._payments: dict[int, Payment] = {}
        self._is_stored: dict[int, bool] = {}
        """For each payment whose outcome is known."""
        self._is_open = True
        self._numbers = itertools.count()
        self._wrong_answers: list[str] = []
        """The violations that a single answer shows."""
        self.audits = self.reruns = self.deadlock_aborts = 0
        self.errors = Counter[str]()

    @property
    def paid(self) -> int:
        return sum(self._is_stored.values())

    def wallet(self, number: int, key: str | None = None) -> Wallet:
        return self._grain(Wallet, number, key)

    def _grain[G: Grain](self, kind: type[G], number: int, key: str | None = None) -> G:
        return self._client.grain(kind, number, timeout=self._timeout_s, idempotency_key=key)

    # --- requests -----------------------------------------------------------------------------------------

    async def pay_with_key(self, number: int) -> None:
        await self._pay(Payment.numbered(number, self._routes), str(number))

    async def pay_together(self, number: int) -> None:
        """Concurrent payments, so that even a light load has deadlocks. Their numbers are negative."""
        payments = [self.pay_with_key(~(number * TELLERS + teller)) for teller in range(TELLERS)]
        for error in filter(None, await asyncio.gather(*payments, return_exceptions=True)):
            raise error

    async def pay_as_job(self, number: int) -> None:
        payment = Payment.numbered(number, self._routes, may_be_refused=False)
        await self._record(payment, self.wallet(payment.payer, str(number)).pay_later(payment))

    async def pay_without_key(self, number: int) -> None:
        """The only request that must not be sent again."""
        try:
            await self._pay(Payment.numbered(number, self._routes), None)
        except DbgrainsError as error:
            if error.outcome is not Outcome.MAY_HAVE_RUN:
                self._is_stored[number] = False
            raise

    async def audit(self, number: int) -> None:
        auditor, draw = self._grain(Auditor, number % 3), Random(f"audit {number}")
        order = draw.sample(range(WALLETS), WALLETS)
        if self.joins_late and draw.random() < 0.5:
            total = await auditor.find_total(order)
        else:
            total = await auditor.total([self.wallet(one) for one in order])
        self.audits += 1
        if total != TOTAL:
            self._wrong_answers.append(f"audit saw another total: {total} instead of {TOTAL}")

    async def close_day(self, number: int) -> None:
        await self._grain(Calendar, 0, str(number)).close_day(Random(number).sample(range(WALLETS), WALLETS))

    async def visit(self, number: int) -> None:
        await self.wallet(Random(number).randrange(WALLETS)).visit()

    async def peek(self, number: int) -> None:
        await self._grain(Calendar, 0).peek(self.wallet(Random(number).randrange(WALLETS)))

    async def _pay(self, payment: Payment, key: str | None) -> None:
        method, *arguments = _call_of(payment, partial(self._grain, key=key), self._grain)
        try:
            runs = await self._record(payment, method(*arguments))
        except DbgrainsError as error:
            self.deadlock_aborts += _is_deadlock(error)
            if _is_deadlock(error) and (key is not None or payment.route is Route.ARGUMENT):
                self._wrong_answers.append(f"needless deadlock abort: {payment} with the key {key}: {error}")
            raise
        if runs is not None and runs.count > 1:
            self.reruns += 1
            if key is None:
                self._wrong_answers.append(f"method rerun without a key: {payment}")
            if not runs.had_fresh_arguments:
                self._wrong_answers.append(f"rerun with used arguments: {payment}")

    async def _record(self, payment: Payment, call: Awaitable[Runs | None]) -> Runs | None:
        self._payments[payment.number] = payment
        try:
            runs = await call
        except GrainError as error:
            if error.code != "refused":
                raise
            self._is_stored[payment.number] = False
            return None
        self._is_stored[payment.number] = True
        return runs

    # --- load ---------------------------------------------------------------------------------------------

    async def run(self, draw: Random, *, pause_s: float) -> None:
        """Make all kinds of requests until `close`. Each keyed one is repeated until it has an answer."""
        payments = [self.pay_with_key] * 6 + [self.pay_without_key] * 3 + [self.pay_as_job]
        payments += [self.pay_together] * self.joins_late
        others = [self.visit] * 6 + [self.close_day, self.close_day, self.peek] * self.joins_late
        async with asyncio.TaskGroup() as customers:
            for requests in (payments, payments, payments, [self.audit], others):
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
                    is_done = request not in (self.pay_with_key, self.pay_together, self.pay_as_job)
                await asyncio.sleep(draw.uniform(0, 2 * pause_s))

    # --- checks -------------------------------------------------------------------------------------------

    def excuse_lost_writes(self) -> None:
        """The database may have lost any payment so far, but only as a whole."""
        self._is_stored = {number: False for number, is_stored in self._is_stored.items() if not is_stored}

    async def violations(self) -> list[str]:
        """Each starts with the name of its check. Call it while no request runs. Jobs that wait also count."""
        all_books = [await self.wallet(number).books() for number in range(WALLETS)]
        closed_days = await self._grain(Calendar, 0).closed_days() if self.joins_late else {}
        return [*self._wrong_answers, *self._wrong_books(all_books), *_wrong_closings(closed_days, all_books)]

    async def settled_violations(self, timeout_s: float) -> list[str]:
        """The violations that remain after the jobs have had `timeout_s` to run."""
        clock = asyncio.get_running_loop().time
        found, deadline = ["no answer: the books cannot be read"], clock() + timeout_s
        while True:
            with suppress(DbgrainsError):
                found = await self.violations()
            if not found or self._wrong_answers or clock() > deadline:
                return found
            await asyncio.sleep(0.5)

    def _wrong_books(self, all_books: list[Books]) -> Iterator[str]:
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
        return f"{self.paid:,} payments ({self.reruns:,} rerun) and {self.audits:,} audits across grains"


def _wrong_closings(closed_days: dict[int, int], all_books: list[Books]) -> Iterator[str]:
    days = sorted(day for books in all_books for day in books.days.values())
    for day, count in closed_days.items():
        if (found := bisect_right(days, day)) != count:
            yield f"closed day changed: day {day} was closed with {count} payments, and has {found}"
