"""The digest of a workflow's code in other processes, and in the journals that 0.11.0 reads and writes."""

import pytest

from tests.multiprocess.cli.application_releases import application
from tests.released.packages import environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.thorough, pytest.mark.timeout(240)]

SOURCE = """
    import uuid
    from dbgrains import WorkflowBlockedError, workflow

    COLORS = frozenset("red green blue cyan black white".split())

    @dataclass(frozen=True)
    class Seat:
        color: str

    class Group(BaseModel):
        colors: set[str]

    async def send(*values: object) -> None: ...

    class Trip(Grain):
        async def keep(self, colors: set[str], seats: frozenset[Seat]) -> None: ...

        @workflow
        async def book(self) -> None:
            colors = {{one for one in COLORS if one not in {{"cyan", "pink", "gray"}}}}
            seats = frozenset(map(Seat, colors))
            await workflow.step("sets", send, colors, seats, Group(colors=colors), {{1: colors}})
            await self.keep(colors, seats)
            await workflow.step("reserve", send, {value})
            await workflow.wait("go")

        async def fill(self) -> None:
            run = await self.context.grain(Trip, "1").book.options(key="only").start()
            while (await run.status()).state == "running":
                await asyncio.sleep(0.01)
            if self.context.identity == "finish":
                await run.signal("go")
                try:
                    await run.result()
                    print("outcome: done")
                except WorkflowBlockedError as error:
                    print("outcome:", error)
"""


def outcome_of(value, first, second):
    """Start a run in one process, and finish it in another, whose sets have another order."""
    source = SOURCE.format(value=value)
    with application() as app:
        app.start(source, fills="start", environment=first | {"PYTHONHASHSEED": "1"})
        with app.running(source, fills="finish", environment=second | {"PYTHONHASHSEED": "2"}) as lines:
            return next(line for line in lines if line.startswith("outcome: ")).strip()


def test_order_of_sets_is_no_difference():
    assert outcome_of("workflow.uuid()", {}, {}) == "outcome: done"


def test_other_process_recognizes_the_code():
    assert "gave step 'reserve' other values" in outcome_of("uuid.uuid4()", {}, {})


@pytest.mark.parametrize("is_upgrade", [True, False], ids=["upgrade", "rollback"])
def test_previous_release_shares_a_journal(tmp_path, is_upgrade):
    old = environment_of(unpack("0.11.0", tmp_path))

    assert outcome_of("uuid.uuid4()", *((old, {}) if is_upgrade else ({}, old))) == "outcome: done"
