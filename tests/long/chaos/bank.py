"""A bank, written as the manual recommends: keyed deposits, transfers through the outbox, sagas, vouchers and a ledger.

Each request moves an amount that no other request has, so an entry's amount identifies its request. The sagas are the
sales of `make workflows`, and the transactions across grains are those of `tests.support.wallets`. `bank_audit` has the
checks, and `bank_deployment` runs the bank on processes. The rehearsal also runs it on the previous release.
"""

import asyncio
import itertools
import math
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from random import Random

from pydantic import BaseModel

from dbgrains import Cluster, DbgrainsError, Grain, GrainError, State, StateMap, Topics, group_commit, readonly
from tests.long.chaos.bank_audit import DELETING_KEY, RESULT_LOST, Answer, Audit, Entry, VoucherUse
from tests.long.chaos.judge import Call
from tests.long.chaos.member import now
from tests.multiprocess.workflows import workflow_orders
from tests.multiprocess.workflows.workflow_orders import Sale, Sales, decision_of
from tests.support import wallets

ACCOUNTS = 10
PAGE_SIZE = 3
RETENTION = timedelta(days=1)
TIMEOUT_S = 10.0
PLAY_MONEY = 10**9
"""More than any real request moves."""
GIFTS = 6
"""The calls that one request sends to the fund together."""
READING_GIFTS = 2 / 3
"""The fraction of those that read the fund's last page and mutate it. The others add a page."""
REDEEMED_EARLY = 1 / 8
"""The fraction of vouchers that are asked to pay before they exist. A member stores a limited number of such keys."""


def declined(grain: Grain, reason: str) -> GrainError:
    """Its text is unique, so the audit notices if a duplicate has run again."""
    return GrainError(f"{reason} (case {grain.context.system.random.getrandbits(64)})", code="declined")


class Summary(BaseModel):
    entry_count: int = 0


class Book(Grain, transactional=True):
    """Mutates a model and a map entry. If a commit omits either mutation, the audit finds entries missing."""

    summary = State(Summary, default_factory=Summary)
    pages = StateMap(int, list[Entry])

    @readonly
    async def read(self) -> list[Entry]:
        return [entry async for _, page in self.pages.items() for entry in page]

    async def _append(self, entry: Entry) -> None:
        number, line = divmod(self.summary.value.entry_count, PAGE_SIZE)
        self.summary.value.entry_count += 1
        if line == 0:
            await self.pages.put(number, [entry])
        else:
            page = await self.pages.get(number)
            page.append(entry)


class Ledger(Book):
    """One per account. A subscriber commits one message at a time, so a single one would lag on a busy machine."""

    async def on_receive(self, entry: Entry) -> None:
        await self._append(entry)


class Account(Book, workflow_orders.Account):
    async def add(self, cents: int) -> None:
        entry = Entry(self.context.identity, cents)
        self.balance.value += cents
        await self._append(entry)
        await self.outbox.publish(f"entries/{entry.account}", entry)

    async def deposit(self, cents: int) -> int:
        await self.add(cents)
        return self.balance.value

    async def transfer(self, to: Account, cents: int, *, is_allowed: bool) -> None:
        await self.add(-cents)
        await self.outbox.call(to.add, cents)
        if not is_allowed:
            raise declined(self, "the transfer is not allowed")


class Fund(Book):
    """The hot account. Every customer sends it several gifts at once, which share their writes."""

    @group_commit
    async def give(self, gift: int, reads_page: bool) -> None:
        entry, summary = Entry(self.context.identity, gift), self.summary.value
        if reads_page and summary.entry_count:
            (await self.pages.get(summary.entry_count - 1)).append(entry)
        else:
            await self.pages.put(summary.entry_count, [entry])
            summary.entry_count += 1
        if gift % GIFTS == 1:
            raise declined(self, "the gift is not allowed")


class Voucher(Grain, transactional=True):
    """Is loaded once, and deletes itself when it is redeemed. Its keys have the default retention."""

    cents = State(int, default=0)

    async def load(self, cents: int) -> int:
        self.cents.value += cents
        return self.cents.value

    async def redeem(self, to: Account, cents: int) -> None:
        if cents > self.cents.value:
            raise declined(self, "the voucher is worth less")
        await self.outbox.call(to.add, cents)
        await self.forget()

    @readonly
    async def worth(self) -> int:
        return self.cents.value


def kinds():
    accounts = [cls.kind(keep_keys=RETENTION) for cls in (Account, Fund)]
    return [*accounts, Voucher.kind(idle_timeout_s=5), Ledger, Sale, *wallets.kinds()]


def topics(**others: timedelta) -> Topics:
    return Topics(keep={"entries/*": RETENTION, **others})


def account_of(number: int) -> str:
    return str(number % ACCOUNTS)


class Customers(Sales):
    """One customer per account. Each retries a request with the same key until it is acknowledged."""

    def __init__(
        self,
        client: Cluster,
        draw: Random,
        *,
        pause_s: float,
        reading_gifts: float = READING_GIFTS,
        routes: Sequence[wallets.Route] = wallets.ALL_ROUTES,
    ) -> None:
        super().__init__(client, count=0)
        self._draw, self._pause_s, self._reading_gifts = draw, pause_s, reading_gifts
        self._audit = Audit()
        self._payers = wallets.Payers(client, timeout_s=TIMEOUT_S, routes=routes)
        self._is_open = True
        self._requests = [[] for _ in range(ACCOUNTS)]
        """For each customer, the requests that it has begun, with their numbers."""
        self.calls: list[Call] = []

    async def run(self) -> None:
        """Make requests until `close`."""
        await self._each(range(ACCOUNTS), self._subscribe)
        async with asyncio.TaskGroup() as group:
            for first in range(ACCOUNTS):
                group.create_task(self._make_requests(first))

    def close(self) -> None:
        self._is_open = False

    @asynccontextmanager
    async def repeating_requests(self) -> AsyncIterator[None]:
        """The database may lose the writes of this block. Afterwards, send its requests again with the same keys.

        That restores a request that was lost entirely, and changes nothing else, so the audit stays exact. It fails if
        a job or message in flight has outlived its commit, because the repeated request stores another one.

        The vouchers of this block leave the audit, because a customer may have continued after a lost step.
        """
        in_flight = [max(0, len(requests) - 1) for requests in self._requests]

        async def repeat(customer: int) -> None:
            for request, number in self._requests[customer][in_flight[customer] :]:
                self._audit.may_be_lost(number + 1)
                await self._retried(partial(self._logged, request, number))

        with self._audit.allowing_lost_runs():
            yield
            await asyncio.gather(*map(repeat, range(ACCOUNTS)))

    async def deposit_play_money(self) -> None:
        """Change every account of a staging bank. Production's audit fails if it gets any of this money."""
        await self._each(range(PLAY_MONEY, PLAY_MONEY + ACCOUNTS), self._deposit)

    async def entries(self) -> list[Entry]:
        return [entry for number in range(ACCOUNTS) for entry in await self._retried(self._account(number).read)]

    async def check(self, timeout_s: float) -> list[str]:
        """Return the violations before and after a duplicate of each keyed request, which would restore a lost one."""
        before = await self._settled_violations(timeout_s)
        await self._send_duplicates()
        return list(dict.fromkeys(before + await self._settled_violations(timeout_s)))

    async def _settled_violations(self, timeout_s: float) -> list[str]:
        """The violations that remain when jobs, runs and messages have made no progress for `timeout_s`."""
        clock = asyncio.get_running_loop().time
        fewest, deadline = math.inf, math.inf
        while True:
            await self._each([cents - 1 for cents in self._audit.unfinished_sales()], self._read_sale)
            balances, entries, ledger = {}, await self.entries(), []
            for number in range(ACCOUNTS):
                balances[account_of(number)] = await self._retried(self._account(number).get)
                ledger += await self._retried(self._ledger(number).read)
            violations = self._audit.violations(balances, entries, ledger=ledger)
            fund = self._client.grain(Fund, "one", timeout=TIMEOUT_S)
            violations += self._audit.wrong_gifts(await self._retried(fund.read))
            violations += await self._retried(self._payers.violations)
            if len(violations) < fewest:
                fewest, deadline = len(violations), clock() + timeout_s
            if not violations or clock() > deadline:
                return violations
            await asyncio.sleep(5)

    def __str__(self) -> str:
        return f"{self._audit}; {self._payers}"

    async def _send_duplicates(self) -> None:
        """Repeat the keyed requests, now that their grains have moved."""
        payments = [self._payers.pay_with_key, self._payers.pay_as_job, self._payers.pay_together]
        for request in (self._deposit, self._transfer, self._give, self._use_voucher, *payments):
            await self._each([number for one, number in itertools.chain(*self._requests) if one == request], request)

    async def _answer(self, number: int, key: str, call: Awaitable[object]) -> Answer:
        """Make a keyed call, and record its result or its rejection."""
        try:
            answer = Answer(result=await call)
        except GrainError as error:
            if error.code not in ("declined", RESULT_LOST):
                raise
            answer = Answer(code=error.code, text=str(error))
        self._audit.answered(number + 1, key, answer)
        return answer

    async def _subscribe(self, number: int) -> None:
        await self._client.subscribe(f"entries/{account_of(number)}", self._ledger(number), guarantee="at_least_once")

    async def _make_requests(self, first: int) -> None:
        for number in itertools.takewhile(lambda _: self._is_open, itertools.count(first, ACCOUNTS)):
            choices = [[self._deposit], [self._transfer], [self._give], [self._place, self._decide]]
            payers = self._payers
            choices += [self._use_voucher], [payers.pay_with_key, payers.audit], [payers.pay_as_job, payers.audit]
            if payers.joins_late:
                choices.append([payers.pay_together, payers.close_day])
            for request in self._draw.choice(choices):
                self._requests[first].append((request, number))
                await self._retried(partial(self._logged, request, number))
                if request != self._place or "early" not in decision_of(number):
                    await asyncio.sleep(self._draw.uniform(0, 2 * self._pause_s))

    async def _logged(self, request, number: int) -> None:
        begun, name = now(), f"{request.__name__} {number}"
        try:
            await request(number)
        except DbgrainsError as error:
            outcome = f"{type(error).__name__}:{error.outcome.value}"
            self.calls.append(Call(begun, now(), account_of(number), outcome, detail=f"{name}: {error}"))
            self._audit.failed(error)
            raise
        self.calls.append(Call(begun, now(), account_of(number), "ok", detail=name))

    async def _deposit(self, number: int) -> None:
        credit = Entry(account_of(number), number + 1)
        self._audit.deposited(credit, result=await self._keyed_account(number).deposit(credit.cents))

    async def _transfer(self, number: int) -> None:
        payer, payee, cents = self._keyed_account(number), self._account(number + 1), number + 1
        answer = await self._answer(number, "transfer", payer.transfer(payee, cents, is_allowed=number % 7 != 0))
        self._audit.transfers[cents] = [] if answer.code else _payment(number)

    async def _give(self, number: int) -> None:
        async def give(gift: int) -> None:
            fund = self._client.grain(Fund, "one", timeout=TIMEOUT_S, idempotency_key=str(gift))
            reads_page = Random(gift).random() < self._reading_gifts  # the same in a retry
            if not (await self._answer(number, f"gift {gift}", fund.give(gift, reads_page))).code:
                self._audit.gifts.add(gift)

        gifts = range(number * GIFTS, (number + 1) * GIFTS)
        for error in filter(None, await asyncio.gather(*map(give, gifts), return_exceptions=True)):
            raise error

    async def _use_voucher(self, number: int) -> None:
        """Load a voucher, get a rejection, and redeem every other one. The customer sends everything twice."""
        account, cents, draw = self._account(number), number + 1, Random(number)
        use = self._audit.vouchers.setdefault(cents, VoucherUse(Entry(account_of(number), cents)))

        def voucher(key: str | None) -> Voucher:
            return self._client.grain(Voucher, str(number), timeout=TIMEOUT_S, idempotency_key=key)

        is_early, is_redeemed = draw.random() < REDEEMED_EARLY, draw.random() < 0.5
        for _ in range(2):
            if is_early:  # it would succeed the second time
                await self._answer(number, "early", voucher("early").redeem(account, cents))
            await self._answer(number, "load", voucher("load").load(cents))
            await self._answer(number, "too much", voucher("too much").redeem(account, cents + 1))
            if is_redeemed:
                use.may_be_deleted = True
                await self._answer(number, DELETING_KEY, voucher(DELETING_KEY).redeem(account, cents))
        use.worth = await voucher(None).worth()

    async def _place(self, number: int) -> None:
        await super()._place(number)
        self._audit.sale_started(_payment(number), decision_of(number))

    async def _read_sale(self, number: int) -> None:
        self._audit.sales[number + 1].state = (await self._run(number).status()).state

    def _ledger(self, number: int) -> Ledger:
        return self._client.grain(Ledger, account_of(number), timeout=TIMEOUT_S)

    def _account(self, number: int) -> Account:
        return self._client.grain(Account, account_of(number), timeout=TIMEOUT_S)

    def _keyed_account(self, number: int) -> Account:
        return self._client.grain(Account, account_of(number), timeout=TIMEOUT_S, idempotency_key=str(number))


def _payment(number: int) -> list[Entry]:
    return [Entry(account_of(number), -number - 1), Entry(account_of(number + 1), number + 1)]
