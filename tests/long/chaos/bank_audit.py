"""The bank's checks: they compare the acknowledged requests with what the accounts and the ledger store."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from dbgrains import DbgrainsError, GrainError, Outcome
from tests.multiprocess.workflows.workflow_orders import ENDINGS

RESULT_LOST = "idempotency_result_lost"
DELETING_KEY = "redeem"


class Entry(msgspec.Struct, frozen=True):
    account: str
    cents: int


@dataclass
class Deposit:
    credit: Entry
    results: set[int]
    """Of the call and its duplicates."""


class Answer(NamedTuple):
    """The result of a keyed call, or the code and the text of its error."""

    result: object = None
    code: str = ""
    text: str = ""


@dataclass
class VoucherUse:
    credit: Entry
    may_be_deleted: bool = False
    """True once the call that redeems it has been sent."""
    worth: int | None = None
    """As it was last read."""

    def explains(self, entries: list[Entry]) -> bool:
        return (self.worth, entries) == ((0, [self.credit]) if self.may_be_deleted else (self.credit.cents, []))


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
        self.vouchers: dict[int, VoucherUse] = {}
        self._excused_vouchers: set[int] = set()
        self._answers = defaultdict[int, dict[str, Answer]](dict)
        """The first answer to each key of a request."""
        self._wrong_answers = defaultdict[int, list[str]](list)
        self._duplicate_count = 0
        self._final_errors: list[str] = []
        self._allows_lost_runs = False

    @contextmanager
    def allowing_lost_runs(self) -> Iterator[None]:
        self._allows_lost_runs = True
        try:
            yield
        finally:
            self._allows_lost_runs = False

    def failed(self, error: DbgrainsError) -> None:
        """Every request is valid and has a key, so no error may tell its customer to give up."""
        if self._allows_lost_runs and isinstance(error, GrainError) and error.code == "run_not_found":
            return
        if not error.retryable and error.outcome is not Outcome.MAY_HAVE_RUN:
            self._final_errors.append(repr(error))

    def may_be_lost(self, cents: int) -> None:
        """The database may have lost this request. If it runs again, it gives another answer."""
        for by_request in (self.deposits, self._answers, self._wrong_answers):
            by_request.pop(cents, None)
        if cents in self.vouchers:
            self._excused_vouchers.add(cents)

    def answered(self, cents: int, key: str, answer: Answer) -> None:
        """A key has one answer. Only the deletion of its grain replaces it, with the error that it is lost."""
        answers, use = self._answers[cents], self.vouchers.get(cents)
        self._duplicate_count += key in answers
        first, is_lost = answers.setdefault(key, answer), answer.code == RESULT_LOST
        is_erasable = use is not None and use.may_be_deleted and key != DELETING_KEY
        if not is_erasable if is_lost else answer != first:
            self._wrong_answers[cents].append(f"key not answered once: {key} of {cents} got {first}, then {answer}")
        elif is_erasable and DELETING_KEY in answers and not is_lost:
            self._wrong_answers[cents].append(f"answer not erased: {key} of {cents} got {answer}")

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
        for cents in self._wrong_answers.keys() - self._excused_vouchers:
            found += self._wrong_answers[cents]
        paid_in = sum(self.deposits) + sum(entry.cents for entry in entries if entry.cents in self.vouchers)
        if (total := sum(balances.values())) != paid_in:
            found.append(f"money not conserved: the accounts have {total}, after deposits and vouchers of {paid_in}")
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
        for cents, use in self.vouchers.items():
            if cents not in self._excused_vouchers and not use.explains(applied[cents]):
                yield f"voucher not applied once: {use} left {applied[cents]}"
        for cents, sale in self.sales.items():
            if not sale.explains(applied[cents]):
                yield f"saga neither completed nor compensated: {sale} left {applied[cents]}"

    def __str__(self) -> str:
        counts = f"{len(self.deposits):,} deposits, {len(self.transfers):,} transfers, {len(self.gifts):,} gifts"
        counts += f" and {len(self.sales):,} sagas"
        if not self._answers:
            return counts
        firsts = [
            (key, answer)
            for cents in self._answers.keys() - self._excused_vouchers
            for key, answer in self._answers[cents].items()
        ]
        rejections = sum(answer.code == "declined" for _, answer in firsts)
        deletions = sum(key == DELETING_KEY for key, _ in firsts)
        return f"{counts}; {rejections:,} rejections, {deletions:,} deletions and {self._duplicate_count:,} duplicates"
