"""A workflow whose argument decides which state its run reaches, for the tests of operators' tools."""

from dbgrains import Grain, GrainError, workflow
from tests.support.waiting import until

MARKUP = "<img src=x onerror=alert(1)>"


async def decline() -> None:
    raise GrainError(f"declined {MARKUP}")


async def label(note: str) -> str:
    return f"label for {note}"


class Order(Grain):
    async def reserve(self) -> None: ...

    @workflow
    async def pack(self) -> None:
        if self.context.identity == "unpackable":
            raise KeyError("box")

    @workflow
    async def fulfil(self, note: str) -> str:
        await self.reserve()
        if note == "failed":
            await workflow.step("charge", decline)
        if note == "blocked":
            raise KeyError("sku")
        await self.pack()
        approver = await workflow.wait("approval", str)
        return await workflow.step("ship", label, f"{note} by {approver}")


async def run_in(cluster, state, identity="17"):
    """Start a run, and return it once it is waiting, blocked or failed."""
    run = await cluster.grain(Order, identity).fulfil.start("secret" if state == "waiting" else state)

    async def has_arrived():
        return (await run.status()).state == state

    await until(has_arrived, 60)
    return run
