"""Generated workflows pass their checks, and each check fails without the mechanism that it guards."""

import gc
from contextlib import nullcontext

import pytest

from dbgrains.state.commit.transaction import Transaction
from dbgrains.workflows.records import ChildEnded
from dbgrains.workflows.replay.execution import Execution
from dbgrains.workflows.replay.matching import StepMatcher
from dbgrains.workflows.replay.shields import Shield
from dbgrains.workflows.steps.step import _Step
from tests.simulation.workflows.generated import violations_of
from tests.simulation.workflows.scripted import violations_in
from tests.support.parameters import thorough_after_first

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _unwind_crashed_runs():
    yield
    gc.collect()


@pytest.mark.parametrize("seed", thorough_after_first(range(4), 2))
def test_generated_workflows_survive_faults(seed):
    violations = violations_of(seed)

    assert not violations, violations[0]


async def abandon_when_cancelled(step: _Step, request):
    step._execution.request(request)
    return await request.outcome()


def run_at_the_time_of_the_replay(execution: Execution, _recorded_us):
    execution.loop.run(execution._decision.at_us)


def count_despite_other_arguments(matcher: StepMatcher, name):
    matcher._counts[name] += 1
    return matcher._counts[name]


def match_without_the_journal(matcher: StepMatcher, steps, _recorded, is_same_code, match=StepMatcher.match):
    return match(matcher, steps, [], is_same_code)


def ignore_the_ends_of_children(execution: Execution, received, accept=Execution._accept):
    if not isinstance(received, ChildEnded):
        accept(execution, received)


async def commit_only_journals(block: Transaction, commit=Transaction._commit):
    if block._session.context.kind != "ledger":
        await commit(block)


ABLATIONS = {
    "applied twice": ("workflows.steps.call_step.IDEMPOTENCY_HEADER", "ignored"),
    "acknowledged but not applied": ("state.commit.transaction.Transaction._commit", commit_only_journals),
    "another branch": ("workflows.replay.execution.Execution._run", run_at_the_time_of_the_replay),
    "blocked": ("workflows.replay.matching.StepMatcher.match", match_without_the_journal),
    "result discarded": ("workflows.steps.step._Step._attempt", abandon_when_cancelled),
    "cleanup skipped": (
        "workflows.replay.task.WorkflowTask.shield_if_in_cleanup",
        lambda task: nullcontext(Shield(task.shields, 0, None)),
    ),
    "never ends": ("workflows.replay.execution.Execution._accept", ignore_the_ends_of_children),
}

REPLAYED = """
    run.receive(await run.book())
    run.receive(await run.book())
    faults.crash()
"""

PROGRAMS = {
    "applied twice": REPLAYED,
    "acknowledged but not applied": "run.receive(await run.book())",
    "another branch": """
        run.receive(await run.book())
        await asyncio.sleep(1)
        faults.crash()
        await asyncio.sleep(1)
        run.receive(await run.book())
    """,
    "blocked": REPLAYED,
    "result discarded": """
        with suppress(TimeoutError):
            run.receive(await asyncio.wait_for(run.book(), 0.01))
        await asyncio.sleep(2)
    """,
    "cleanup skipped": """
        async with asyncio.timeout(0.01):
            try:
                raise GrainError("declined")
            finally:
                for entry in [run.owe(), run.owe()]:
                    await run.repay(entry)
    """,
    "never ends": "await run.child('part')",
}

COMPENSATED = """
    try:
        await workflow.options(attempts=1).step("fail", faults.fail)
    except BaseException:
        await run.repay(run.owe())
        raise
    run.receive(await run.book())
"""


@pytest.mark.thorough
@pytest.mark.parametrize("violation", ABLATIONS)
def test_check_fails_without_its_mechanism(violation, monkeypatch):
    monkeypatch.setattr("tests.simulation.workflows.generated.PATIENCE_S", 30)
    assert violations_in(PROGRAMS[violation]) == []

    mechanism, replacement = ABLATIONS[violation]
    monkeypatch.setattr(f"dbgrains.{mechanism}", replacement)
    monkeypatch.setattr("dbgrains.workflows.replay.probe.failed_probes", list)  # or members would notice, and not start
    # Without these two, most faulty runs would block.
    monkeypatch.setattr(StepMatcher, "_count_or_raise", count_despite_other_arguments)
    monkeypatch.setattr(Execution, "_is_recorded_by_same_code", lambda _: False)

    assert violation in [found.partition(":")[0] for found in violations_in(PROGRAMS[violation])]


@pytest.mark.thorough
def test_retry_after_compensation_is_noticed(monkeypatch):
    assert violations_in(COMPENSATED) == []

    monkeypatch.setattr("dbgrains.workflows.runs.rewind._irreversible_event", lambda _: "")
    monkeypatch.setattr(Execution, "awaits_attempt", lambda *_: True)

    assert violations_in(COMPENSATED)
