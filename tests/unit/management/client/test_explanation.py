"""Explaining a grain's status from the members' reports."""

import pytest
from msgspec.structs import replace

from dbgrains.management.client.explanation import GrainView, cycle_of, findings, is_stuck
from dbgrains.management.member.messages import ActivationReport, AwaitedRow, FrameRow, TurnReport
from dbgrains.management.member.operator import IdentityFound

RECORD = IdentityFound("a.1", "10.0.0.1:80", token=7, live=True)
SLEEPS = TurnReport("pay", 35.2, stack=[FrameRow("shop.py", 12, "Order.pay", "await door.wait()")])


def view(report: ActivationReport | None = None, record: IdentityFound = RECORD, error: str = "") -> GrainView:
    return GrainView("order", "7", record, "a.1", report, error)


def turn(*awaits: str) -> TurnReport:
    """A turn that waits for these grains."""
    return TurnReport("go", 9.0, awaits=[AwaitedRow("node", name, "go") for name in awaits])


@pytest.mark.parametrize(
    ("found", "sentence", "stuck"),
    [
        (view(ActivationReport("idle", 7)), "order/7 is idle on a.1: it can take calls.", False),
        (
            view(ActivationReport("running", 7, turns=[SLEEPS])),
            "in Order.pay, line 12 of shop.py: await door.wait()",
            True,
        ),
        (
            view(ActivationReport("running", 7, turns=[turn("x")], waiting_count=2)),
            "2 messages are queued. It is waiting for node/x.go.",
            True,
        ),
        (
            view(ActivationReport("running", 7, turns=[replace(SLEEPS, awaits=turn("x").awaits)], waiting_count=2)),
            "2 messages are queued. It has called node/x.go, and is in Order.pay, line 12 of shop.py: await door",
            True,
        ),
        (view(ActivationReport("suspended", 7)), "could not renew its lease in time", True),
        (
            view(ActivationReport("not here", failure="no config")),
            "recently failed to activate on a.1: no config",
            True,
        ),
        (
            view(ActivationReport("not here", storage="Redis is away"), IdentityFound()),
            "activations are blocked: Redis is away",
            True,
        ),
        (view(ActivationReport("not here"), IdentityFound()), "not active: the next call activates it", False),
        (view(ActivationReport("not here"), IdentityFound("b.1", token=7)), "on b.1, whose lease has expired", False),
        (
            view(error="its owner is not among the members"),
            "cannot move before that member's lease expires",
            True,
        ),
    ],
)
def test_every_grain_state_is_explained(found: GrainView, sentence: str, stuck: bool):
    assert sentence in " ".join(findings([found], []))
    assert is_stuck(found) is stuck


@pytest.mark.parametrize(
    ("waits", "cycle"),
    [
        ({"a": "b", "b": "c", "c": ""}, []),
        ({"a": "b", "b": "c", "c": "b"}, ["node/b", "node/c"]),
        ({"a": "a"}, ["node/a"]),
        ({"a": "bc", "b": "d", "c": "d", "d": ""}, []),
    ],
)
def test_deadlocked_grains_are_named(waits: dict[str, str], cycle: list[str]):
    views = [
        GrainView("node", name, report=ActivationReport("running", turns=[turn(*others)]))
        for name, others in waits.items()
    ]

    assert cycle_of(views) == cycle


def test_interleaved_call_is_not_deadlock():
    """`order.pay` waits for the till, which calls `order.sum`, and that call waits for no grain."""
    pay = TurnReport("pay", 9.0, awaits=[AwaitedRow("till", "1", "charge")])
    charge = TurnReport("charge", 8.0, ["order/7.pay"], [AwaitedRow("order", "7", "sum")])
    total = TurnReport("sum", 7.0, ["order/7.pay", "till/1.charge"])
    views = [
        GrainView("order", "7", report=ActivationReport("running", turns=[pay, total])),
        GrainView("till", "1", report=ActivationReport("running", turns=[charge])),
    ]

    assert cycle_of(views) == []
    assert cycle_of([GrainView("order", "7", report=ActivationReport("running", turns=[pay])), views[1]]) == [
        "order/7",
        "till/1",
    ]
