"""Statements that the guides make about their examples, beyond the printed output."""

from __future__ import annotations

import sys

import pytest

from dbgrains import WorkflowBlockedError
from dbgrains.testing import Simulation, Stage
from tests.architecture.pages import empty_module, examples
from tests.architecture.source import ROOT


def source_of(guide, containing):
    return "\n".join(each.text for each in examples(ROOT / "docs" / "guides" / guide) if containing in each.text)


@pytest.fixture
def names(monkeypatch):
    module = empty_module("guide")
    monkeypatch.setitem(sys.modules, "guide", module)
    exec("from dbgrains import Grain, State, workflow", vars(module))
    return vars(module)


def test_edit_without_patched_blocks(names):
    source = source_of("workflows.md", "CheckedReturn").replace('workflow.patched("fraud check")', "True")

    with pytest.raises(WorkflowBlockedError, match="ada"):
        exec(source, names)


def test_retried_save_is_applied_once(names):
    exec(source_of("state.md", "class Meter"), names)

    class Meter(names["Meter"]):
        async def read(self) -> int:
            return self.total.value

    async def lose_first_reply(sim):
        def writes():
            return sum(operation == "write" for _, operation in member.link.calls)

        await sim.open_database()
        member = await sim.add_member("one")
        meter = member.cluster.grain(Meter, "hall")
        member.link.deaf_to.add("write")
        adding = member.spawn(meter.add(5))
        await sim.until(lambda: sim.primary.last_saved)
        member.link.heal()
        await sim.until(adding.done)
        adding.result()
        return writes(), await member.process.run(meter.read())

    assert Simulation(Stage(kinds=lambda sim: [Meter])).run(lose_first_reply) == (2, 5)
