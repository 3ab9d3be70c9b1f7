"""
Randomized fault tests of the lookups without a database.

With an ordered provider no grain has two activations, and all grains respond afterwards.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any

import pytest
import structlog

from dbgrains.core.messaging.relay import MemberRequests
from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.lookups.handover import exchange
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.lookups.handover.rules import ChunkHeader, Receipt, SourceProgress, Tenure, receive_chunk
from dbgrains.model.topology import ViewTag
from dbgrains.testing import virtual_clock
from tests.simulation.lookups.random_faults import NAMES, storm
from tests.simulation.lookups.scenarios import (
    changes_while_many_start,
    guest_whom_one_member_never_saw,
    newcomer_whom_one_member_never_reaches,
)
from tests.simulation.support.lookup_registry import LEASE, LOOKUPS, RegistryCluster
from tests.support.parameters import thorough_after_first

SEEDS = range(int(os.environ.get("DBGRAINS_STORM_SEEDS", "200")))
BLOCK = 25


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    """Thousands of faults make tens of thousands of log lines."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    yield
    structlog.configure(**before)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "first", thorough_after_first(SEEDS[::BLOCK]), ids=lambda first: f"seeds {first} to {first + BLOCK - 1}"
)
def test_storm_duplicates_no_activation(first: int):
    """Goal: the invariants of `lookup_members` and `lookup_registry` hold under random faults, and afterwards.

    Method: three to six members, eight identities, three callers. Four virtual seconds of joins, leaves, crashes,
    partitions between members and from the registry, and lost, delayed and duplicated messages; then healing, then the
    checks.
    """
    answered = 0
    for seed in SEEDS[first : first + BLOCK]:
        run = storm(seed)

        assert run.cluster.violations[:3] == [], f"seed {seed}, {list(LOOKUPS)[seed % 3]}, schedule: {run.schedule}"
        answered += run.answers.get("ok", 0)
    assert answered > 20 * len(SEEDS[first : first + BLOCK])


@pytest.mark.parametrize("seed", thorough_after_first(range(30), 10))
def test_unordered_provider_converges(seed: int):
    run = storm(seed, ordered=False)

    assert run.cluster.violations[:3] == [], f"seed {seed}, schedule: {run.schedule}"


@pytest.mark.parametrize(("law", "instead"), [("settled", Tenure.owns), ("owned_throughout", lambda *_: True)])
def test_checker_detects_impatient_owner(law: str, instead: object, monkeypatch):
    """Without one of the two laws of a tenure the storms must fail, or they would prove nothing."""
    monkeypatch.setattr(Tenure, law, instead)

    assert any(storm(seed).cluster.violations for seed in range(1, 41, 3))


Scenario = Callable[[int, Callable[[], IdentityLookup]], Coroutine[Any, Any, RegistryCluster]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    thorough_after_first(
        [changes_while_many_start, guest_whom_one_member_never_saw, newcomer_whom_one_member_never_reaches]
    ),
)
@pytest.mark.parametrize("lookup", LOOKUPS)
def test_rare_scenarios_are_safe_and_live(lookup: str, scenario: Scenario):
    for seed in range(3):
        assert virtual_clock.run(scenario(seed, LOOKUPS[lookup])).violations[:3] == [], f"seed {seed}"


def _accept_gaps(
    tenure: Tenure, progress: SourceProgress, header: ChunkHeader, *, reported_in: ViewTag | None
) -> Receipt:
    """Treats a delta as if it were the full state."""
    return receive_chunk(tenure, progress, replace(header, since=None), reported_in=reported_in)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "name", "instead", "scenario"),
    thorough_after_first(
        [
            (Handover, "is_current", lambda *_: True, changes_while_many_start),
            (exchange, "receive_chunk", _accept_gaps, guest_whom_one_member_never_saw),
            (MemberRequests, "_paths", lambda *_: [None], newcomer_whom_one_member_never_reaches),
        ]
    ),
    ids=["grants that outlive their view", "what changed, taken for everything", "nobody relays"],
)
def test_scenarios_catch_bugs_storms_miss(
    where: object, name: str, instead: object, scenario: Scenario, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(where, name, instead)

    runs = (virtual_clock.run(scenario(seed, LOOKUPS["partition, pushing"])) for seed in range(3))

    assert any(cluster.violations for cluster in runs)


CUT_S = 10.0


@pytest.mark.parametrize("ordered", [True, False], ids=["lists in order", "lists without an order"])
@pytest.mark.parametrize("lookup", LOOKUPS)
def test_overlap_window_during_partition(lookup: str, ordered: bool):
    """Goal: measure how long two activations can overlap.

    Method: a member is cut off from the registry and from all other members for ten seconds, while its grains are
    continuously called elsewhere. With an ordered provider, its lease stops them before another member activates them.
    With an unordered provider they keep running, and the others activate them after its row has expired and an equally
    long wait: 4 s, of which the lease is 2 s.
    """

    async def scenario() -> RegistryCluster:
        cluster = RegistryCluster(3, LOOKUPS[lookup], ordered=ordered)
        members = [await cluster.join() for _ in range(3)]
        await asyncio.sleep(2.0)
        for name in NAMES:
            assert await cluster.request(name, within_s=5.0) == "ok"
        victim = max(members, key=lambda member: len(member.active))
        theirs = list(victim.active)
        victim.cut_off = True
        cluster.cuts |= {frozenset((victim.name, one.name)) for one in members if one is not victim}
        victim.unreachable = True
        end = cluster.now + CUT_S
        while cluster.now < end:
            for name in theirs:
                await cluster.request(name, within_s=0.1)
            cluster.judge()
            await asyncio.sleep(0.05)
        cluster.cuts.clear()
        victim.cut_off = victim.unreachable = False
        await asyncio.sleep(5.0)
        cluster.judge()
        cluster.judge_in_peace()
        for member in members:
            member.crash()
            await member.lookup.stop()
        return cluster

    cluster = virtual_clock.run(scenario())

    assert cluster.violations == []
    if ordered:
        assert cluster.double_s == 0
    else:
        assert CUT_S - 2 * LEASE.ttl_s - 1 < cluster.double_s < CUT_S - 2 * LEASE.ttl_s + 1
