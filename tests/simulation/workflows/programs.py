"""Generates the source of a random workflow. Its functions take the `Trace` of `generated` as `run`.

Every program ends on a correct engine. It waits forever only where a timeout or a cancellation must interrupt it, and
only if it raises no errors: as in plain asyncio, an error can replace a cancellation and then be caught.
"""

from dataclasses import dataclass, replace
from random import Random
from textwrap import indent

DEPTH_MAX = 3

SIMPLE = (
    "run.receive(await run.book())",
    "run.receive(await asyncio.create_task(run.book()))",
    "with suppress(TimeoutError):\n    run.receive(await asyncio.wait_for(run.book(), {seconds}))",
    "with suppress(TimeoutError):\n    run.note(await workflow.wait('go', timeout=timedelta(seconds={seconds})))",
    "await run.toss()",
    "await asyncio.sleep({seconds})",
    "async for _ in run.pages():\n    break",
)
FAILING = ("raise GrainError('declined')", "await run.ledger.decline()", "await run.toss(attempts=1)")
FOREVER = "await workflow.wait('never')"
COMPOUND = (
    "if await run.toss():\n{block}\nelse:\n{block}",
    "{fallible}\nrun.receive(await run.book())",
    "for _ in range(2):\n{block}",
    "try:\n{block}\nexcept Exception as error:\n    run.note(type(error))\n{cleanup}",
    "try:\n{block}\nexcept BaseException:\n    await run.repay(run.owe())\n    raise",
    "try:\n{block}\nfinally:\n    await run.repay(run.owe())\n{cleanup}",
    "async with run.locked():\n{block}",
    "try:\n    async with asyncio.timeout({seconds}):\n{timed_block}\nexcept TimeoutError:\n    run.note('late')",
    "with suppress(TimeoutError):\n    await asyncio.wait_for({timed_function}(run), {seconds})",
    "await asyncio.gather({function}(run), {function}(run))",
    "async with asyncio.TaskGroup() as group:\n    group.create_task({function}(run))\n{block}",
    "await run.child('{function}')",
)


@dataclass(frozen=True, kw_only=True)
class Scope:
    """A place in a program. As a mapping, it fills in the fields of a statement."""

    draw: Random
    functions: list[str]
    may_fail: bool
    is_interrupted: bool
    is_cleanup: bool = False
    depth: int = 0

    def __getitem__(self, field: str) -> str:
        inner = replace(self, depth=self.depth + 1)
        timed = replace(inner, is_interrupted=True)
        return {
            "seconds": lambda: str(self.draw.choice([0.1, 0.5, 1, 2, 5])),
            "fallible": lambda: "await run.flake()" if self.may_fail else "pass",
            "block": inner.block,
            "function": inner.function,
            "cleanup": replace(inner, is_cleanup=True).block,
            "timed_block": lambda: indent(timed.block(), "    "),
            "timed_function": timed.function,
        }[field]()

    def function(self) -> str:
        """Add a function to the program, and return its name."""
        body = self.block()
        name = f"part_{len(self.functions)}" if self.depth else "main"
        self.functions.append(f"async def {name}(run):\n{body}\n")
        return name

    def block(self) -> str:
        return indent("\n".join(self._statement() for _ in range(self.draw.randint(1, 2))), "    ")

    def _statement(self) -> str:
        if self.draw.random() >= self.depth / DEPTH_MAX:
            return self.draw.choice(COMPOUND).format_map(self)
        endless = (FOREVER, FOREVER) if self.is_interrupted and not self.is_cleanup else ()
        return self.draw.choice(SIMPLE + (FAILING if self.may_fail else endless)).format_map(self)


def generate(draw: Random, *, is_cancelled: bool) -> str:
    """The source of `main`, and of the functions that it calls."""
    scope = Scope(draw=draw, functions=[], may_fail=draw.random() < 0.5, is_interrupted=is_cancelled)
    scope.function()
    return "\n".join(scope.functions)
