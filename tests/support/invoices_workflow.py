"""A workflow that fails in the ways that alarms must tell apart."""

from datetime import timedelta

from dbgrains import Grain, GrainError, workflow

rates: dict[str, int] = {}


async def tax(country: str) -> int:
    return rates[country]


async def refund() -> None:
    raise GrainError("the account is closed", code="closed")


class Invoice(Grain):
    @workflow
    async def send(self, outcome: str) -> int:
        if outcome == "failing":
            return await workflow.step("tax", tax, "fr")
        try:
            raise GrainError("no credit", code="declined")
        finally:
            if outcome == "failed":
                await workflow.step("refund", refund)


async def invoice(cluster, outcome, identity="17"):
    """Start a run that is failing, declined or failed. The next attempt of a failing one is minutes away."""
    rates.clear()
    run = await cluster.grain(Invoice, identity).send.start(outcome)
    while (status := await run.status()).state != "failed" and "11 times" not in status.problem:
        await cluster.reminders.pass_time(timedelta(minutes=2))
    return run
