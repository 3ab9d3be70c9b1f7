"""The bank's checks: they compare the acknowledged requests with what the accounts and the ledger store."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import msgspec

from dbgrains import GrainError, Outcome, RequestError
from tests.multiprocess.workflows.workflow_orders import ENDINGS


class Entry(msgspec.Struct, frozen=True):
    account: str
    cents: int


@dataclass
class Deposit:
    credit: Entry
    results: set[int]
    """Of the call and its duplicates."""


@dataclass
class Saga:
    payment: list[Entry]
    """The debit and the credit."""
    decision: str
    state: str = "running"

    def explains(self, entries: list[Entry]) -> bool:
        if self.state == "done":
            return entries == self.payment
        debit = self.payment[0]
        return entries in ([], [debit, Entry(debit.account, -debit.cents)])


class Audit:
    """The acknowledged requests, by their amounts."""

    def __init__(self) -> None:
        self.deposits: dict[int, Deposit] = {}
        self.transfers: dict[int, list[Entry]] = {}
        """The debit and the credit, or nothing for a transfer that was declined."""
        self.sales: dict[int, Saga] = {}
        self.gifts: set[int] = set()
        self._final_errors: list[str] = []
        self._allows_lost_runs = False

    @contextmanager
    def allowing_lost_runs(self) -> Iterator[None]:
        self._allows_lost_runs = True
        try:
            yield
        finally:
            self._allows_lost_runs = False

    def failed(self, error: RequestError) -> None:
        """Every request is valid and has a key, so no error may tell its customer to give up."""
        if self._allows_lost_runs and isinstance(error, GrainError) and error.code == "run_not_found":
            return
        if not error.retryable and error.outcome is not Outcome.MAY_HAVE_RUN:
            self._final_errors.append(repr(error))

    def deposited(self, credit: Entry, *, result: int) -> None:
        self.deposits.setdefault(credit.cents, Deposit(credit, set())).results.add(result)

    def sale_started(self, payment: list[Entry], decision: str) -> None:
        self.sales[payment[1].cents] = Saga(payment, decision)

    def unfinished_sales(self) -> list[int]:
        """The sales that have not ended as their customers decided."""
        return [cents for cents, sale in self.sales.items() if sale.state not in ENDINGS[sale.decision]]

    def violations(self, balances: dict[str, int], entries: list[Entry], *, ledger: list[Entry]) -> list[str]:
        """Each violation starts with the name of its check."""
        found = list(self._wrong_requests(entries))
        if (total := sum(balances.values())) != sum(self.deposits):
            found.append(f"money not conserved: the accounts have {total}, after deposits of {sum(self.deposits)}")
        found += [f"saga not finished: {self.sales[cents]}" for cents in self.unfinished_sales()]
        found += [f"missing in the ledger: {entry}" for entry in Counter(entries) - Counter(ledger)]
        found += [f"surplus in the ledger: {entry}" for entry in Counter(ledger) - Counter(entries)]
        found += [f"fault reported as final: {error}" for error in self._final_errors]
        return found

    def wrong_gifts(self, fund: list[Entry]) -> list[str]:
        """The fund must have each acknowledged gift once, and no declined one."""
        applied, expected = Counter(entry.cents for entry in fund), Counter(self.gifts)
        found = [f"gift lost: {gift}" for gift in expected - applied]
        return found + [f"gift declined or applied twice: {gift}" for gift in applied - expected]

    def _wrong_requests(self, entries: list[Entry]) -> Iterator[str]:
        applied = defaultdict[int, list[Entry]](list)
        for entry in sorted(entries, key=lambda entry: entry.cents):
            applied[abs(entry.cents)].append(entry)
        for cents, deposit in self.deposits.items():
            if applied[cents] != [deposit.credit] or len(deposit.results) > 1:
                yield f"key not applied once: {deposit} left {applied[cents]}"
        for cents, payment in self.transfers.items():
            if applied[cents] != payment:
                yield f"transfer not applied once: expected {payment}, found {applied[cents]}"
        for cents, sale in self.sales.items():
            if not sale.explains(applied[cents]):
                yield f"saga neither completed nor compensated: {sale} left {applied[cents]}"

    def __str__(self) -> str:
        counts = f"{len(self.deposits):,} deposits, {len(self.transfers):,} transfers, {len(self.gifts):,} gifts"
        return f"{counts} and {len(self.sales):,} sagas"
