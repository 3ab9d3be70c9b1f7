"""`dbgrains workflows --check` predicts what a member then does with a run whose program was edited.

A member runs a generated program for a while. The program is edited and checked, and the member's driver resumes the
run. The same follows for the rollback, which often finds a blocked run with inputs that it has not handled.
"""

import asyncio
import sys
from contextlib import nullcontext, suppress
from copy import deepcopy
from random import Random

from dbgrains import Cluster, Grain, GrainError, Reminders, workflow
from dbgrains.backup.runs import read_run
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.state.store_selection import declared_state_store
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from dbgrains.workflows.checks.check import RunChecker
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import Timer
from tests.simulation.support.campaign import Block, campaign, measured
from tests.simulation.workflows.editable_programs import generate, source_of
from tests.simulation.workflows.edits import BLOCKING, SAFE, UNDETECTED
from tests.simulation.workflows.offline_run import GLOBALS

EDITS = SAFE + BLOCKING + UNDETECTED

deployed = {}


async def work(name: str) -> int:
    draw = Random(name)
    await asyncio.sleep(draw.uniform(0, 1.5))
    return draw.randrange(100)


class Edited(Grain):
    @workflow
    async def main(self) -> None:
        await deployed["part_0"](Calls(self))

    @workflow
    async def child(self) -> None:
        await asyncio.sleep(1.3)


class Calls:
    """The `run` of a generated program, with real steps and children."""

    def __init__(self, grain):
        self._grain = grain

    def jitter(self):
        return 0.6  # no check can predict a random duration

    def step(self, name):
        return workflow.step(name, work, name)

    def child(self, name):
        return self._grain.context.grain(Edited, name).child()

    def observe(self, _statement):
        return nullcontext([])

    def watch(self, _statement, task):
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task


def deploy(program):
    names = dict(GLOBALS)
    exec(source_of(program), names)
    deployed.update(names)


async def send_inputs(run, draw):
    for _ in range(draw.randint(1, 4)):
        with suppress(GrainError):  # the run has ended
            await (run.cancel() if draw.random() < 0.05 else run.signal(draw.choice("aabbccd"), {"entry": 1}))
        await asyncio.sleep(draw.uniform(0, 4))


async def check_and_deploy(cluster, run, program):
    """The predicted and the actual outcome, each with its detail.

    The driver's lock keeps other inputs from arriving between the two, but it cannot stop the clock. Returns None if a
    timer of the old code has expired meanwhile, or if the run had ended.
    """
    name = RunName.parse(run.id)
    await run.status()
    grain = grain_in(cluster._hosted[name.kind].active[name.identity])
    driver, store = grain._driver, grain._store
    async with driver.locked() as before:
        if before.ending:
            return None
        driver._attempts.tasks.cancel()
        driver._attempts.take()
        driver._unload()
        deploy(program)
        grain._host.deployment += "+"

        copy = await read_run(declared_state_store(cluster), name)
        predicted = await RunChecker(Cluster("local", kinds=[Edited])).predict(copy, store.now_us)
        await driver.resume()
        if not before.problem and before.timer_us is not None and before.timer_us <= store.now_us:
            return None

        added = [entry.input for entry in await store.batch(before.entries) if not only_restores(entry)]
        return (predicted.outcome, predicted.detail), outcome_of(before, store.record, added)


def only_restores(entry):
    return entry.decision and entry.decision.restored and not entry.decision.fired_before


def outcome_of(before, after, added):
    if after.state == "blocked":
        return "stays_blocked" if before.problem else "blocks", after.problem
    if after.ending:
        return "ends", ": ".join(filter(None, (after.state, after.ending.error)))
    if Timer() in added:
        return "fires_timer", ""
    return "resumes" if before.problem else "continues", ""


async def edit_and_roll_back(cluster, seed):
    draw, edit = Random(seed), EDITS[seed % len(EDITS)]
    while True:
        old = generate(draw)
        new = deepcopy(old)
        try:
            edit(new, draw)
        except IndexError:
            continue
        deploy(old)
        run = await cluster.grain(Edited, "1").main.start()
        outcomes = []
        for program in (new, old):
            await send_inputs(run, draw)
            if found := await check_and_deploy(cluster, run, program):
                predicted, actual = found
                assert predicted == actual, (
                    f"predicted {predicted}, but got {actual}\n"
                    f"{edit.__name__}, seed {seed}:\n{source_of(old)}\nbecame\n{source_of(new)}"
                )
                outcomes.append(actual[0])
        if outcomes:
            return outcomes


def agreed_outcomes(seed):
    """Raises AssertionError if the check and the driver disagree."""

    async def scenario(sim):
        await sim.open_database()
        member = await sim.add_member("a")
        return await member.process.run(edit_and_roll_back(member.cluster, seed))

    with quiet():
        return Simulation(Stage(kinds=lambda _: [Edited], extensions=lambda _: [Reminders()]), seed=seed).run(scenario)


def run_block(seeds: range) -> Block:
    def run(seed: int, block: Block) -> None:
        try:
            block.answered += len(agreed_outcomes(seed))
        except AssertionError as error:
            block.failures.append(str(error))

    return measured(seeds, run)


if __name__ == "__main__":
    sys.exit(campaign(run_block, program="tests.simulation.workflows.check", description=__doc__, seeds=1000))
