"""The bank's data in the formats that 0.6.0 has added: the queue of a limit, rejected signals and details of errors.

The released program waits for a signal of the wrong type, and the checkout runs the fixed one.
"""

import dbgrains
from dbgrains import Grain, State, readonly, transaction, workflow
from tests.released.class_options import NOT_TRANSACTIONAL
from tests.released.packages import VERSIONS
from tests.support.waiting import until

Signature = int if dbgrains.__version__ in VERSIONS else str


async def read_payslip() -> None:
    raise FileNotFoundError(2, "missing", "payslip.pdf") from KeyError(17)


class Loans(Grain, **NOT_TRANSACTIONAL):
    notes = State(list[str], default_factory=list)

    @transaction
    async def note(self, text: str) -> None:
        self.notes.value.append(text)

    @readonly
    async def noted(self) -> list[str]:
        return self.notes.value

    @workflow
    async def grant(self, name: str) -> str:
        async with workflow.limit("clerk", concurrency=1):
            try:
                await workflow.options(attempts=1).step("read", read_payslip)
            except OSError as error:
                await self.note(f"{name} lacks {error.filename} {error.__cause__}")
            await self.note(f"{await workflow.wait('signature', Signature)} signed")
        return name


def _grant(cluster, name):
    return cluster.grain(Loans, "branch").grant.options(key=name)


async def store(cluster):
    """Leave one run inside the limit with a rejected signal, and another in the limit's queue."""
    holder = await _grant(cluster, "ada").start("ada")
    await holder.signal("signature", "Ada")

    async def has_rejected():
        return "not a valid int" in (await holder.status()).problem

    await until(has_rejected, timeout=60)
    waiter = await _grant(cluster, "bob").start("bob")
    await waiter.signal("signature", "Bob")


async def check(cluster):
    assert [await _grant(cluster, name).run.result() for name in ("bob", "ada")] == ["bob", "ada"]
    assert await cluster.grain(Loans, "branch").noted() == [
        "ada lacks payslip.pdf 17",
        "Ada signed",
        "bob lacks payslip.pdf 17",
        "Bob signed",
    ]
