"""The bank's savings department, whose grains and runs are the rehearsal's stored data. It also runs on 0.11.0.

The environment selects a version of the code, and the retention of the data that is to expire.
"""

import asyncio
import os
from dataclasses import dataclass
from datetime import timedelta

from dbgrains import Grain, GrainError, State, Topics, readonly, transaction, workflow
from tests.long.chaos import bank
from tests.long.chaos.rehearsal.job_delay import Stopwatch

CODE = os.environ.get("REHEARSAL_CODE", "original")
"""`original`, `edited` or `faulty`. `converting` is `edited` with numbered bookings, and `converted` has dropped their
upgrade function."""

NUMBERS_BOOKINGS = CODE in ("converting", "converted")

RETENTION = timedelta(seconds=float(os.environ.get("REHEARSAL_RETENTION_S", "3600")))
"""Of statements, notices and the keys of deposits."""


async def print_letter(saver: str) -> str:
    return f"letter {saver}"


async def print_contract(saver: str) -> str:
    if CODE == "faulty":
        raise FileNotFoundError("the contract's template was not deployed")
    return await print_letter(saver)


def _charges_fee() -> bool:
    """The faulty code has dropped `patched` before the older runs have ended."""
    return CODE == "faulty" or (CODE != "original" and workflow.patched("fee"))


@dataclass(frozen=True)
class Booking:
    number: int
    reason: str


def number_bookings(reasons: tuple[str, ...]) -> tuple[Booking, ...]:
    return tuple(Booking(number, reason) for number, reason in enumerate(reasons))


class Saver(Grain, transactional=False):
    """Every workflow returns the saver's letter."""

    if CODE == "converting":
        bookings = State(tuple[Booking, ...], default=(), upgrade=number_bookings)
    elif CODE == "converted":
        bookings = State(tuple[Booking, ...], default=(), version=2)
    else:
        bookings = State(tuple[str, ...], default=())

    async def open(self) -> None:
        await self.bookings.save(("opening",))

    @transaction
    async def book(self, reason: str) -> None:
        self.bookings.value += (Booking(len(self.bookings.value), reason) if NUMBERS_BOOKINGS else reason,)

    @readonly
    async def booking_count(self) -> int:
        return len(self.bookings.value)

    @workflow
    async def welcome(self) -> str:
        return await workflow.step("print", print_letter, self.context.identity)

    @workflow(keep=RETENTION)
    async def statement(self) -> str:
        return await workflow.step("print", print_letter, self.context.identity)

    @workflow
    async def interest(self, midnight: float) -> str:
        await asyncio.sleep(midnight - workflow.now().timestamp())
        if workflow.now().timestamp() < midnight - 0.001:
            raise GrainError("the run woke before midnight")
        await self.book("interest")
        return await print_letter(self.context.identity)

    @workflow
    async def loan(self) -> str:
        await self.book("application")
        if _charges_fee():
            await self.book("fee")
        await workflow.wait("approval", timeout=timedelta(days=30))
        contract = await workflow.options(attempts=1).step("print", print_contract, self.context.identity)
        await self.book("payout")
        return contract


def kinds():
    return [*bank.kinds(), Saver.kind(keep_keys=RETENTION, idle_timeout_s=10), Stopwatch.kind(idle_timeout_s=10)]


def topics() -> Topics:
    return bank.topics(notices=RETENTION)
