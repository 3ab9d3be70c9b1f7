"""The `Storm` of each seed: faults that make members disagree about the membership."""

from collections.abc import Iterable
from dataclasses import replace

from dbgrains.core.cluster.internals import internals
from dbgrains.testing.simulation.checkers import Checker
from dbgrains.testing.simulation.history import History, Violation
from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import Storm
from tests.simulation.lookups import clusters as lookup_clusters
from tests.simulation.support.redis_members import RedisRegistry, open_list
from tests.simulation.support.workload import STORM

FAULTS = ("crash", "power", "pause", "isolate", "one way", "leave", "pair", "alone", "reject", "walled", "misfit")

JOINS = ("crash", "crash", "leave")
LOSSES = ("restart", "promotion", "clock forward")
STILL = ("cut", "pause", "isolate", "stall", "refuse", "lossy")


def with_records(seed: int) -> Storm:
    return replace(STORM, faults=(*FAULTS, "returned", "cut", "kill"))


def without_records(seed: int) -> Storm:
    return replace(lookup_clusters.storm_of(seed), faults=FAULTS)


def with_the_list_in_redis(seed: int) -> Storm:
    """The lookup relies only on a membership list in Redis, which loses the most recently joined members.

    In one run of four the members have no other faults, and then none may be evicted. The list's clock is set back only
    in runs where no member stops: tokens can decrease once all members that saw the larger ones are gone.
    """
    faults = {
        0: (*JOINS, *LOSSES, "flush"),
        1: (*LOSSES, *STILL, "clock back"),
        2: ("crash", "cut", "restart", "promotion"),
        3: (*JOINS, *LOSSES, *STILL, "flush", "power", "misfit"),
    }[seed % 4]
    storm = lookup_clusters.storm_of(seed // 4)
    return replace(
        storm,
        stage=replace(storm.stage, registry=RedisRegistry),
        prepare=open_list,
        faults=faults,
        every_s=(0.1, 0.6),
        checks=lambda sim: [*storm.checks(sim), *([] if seed % 4 else [none_was_lost(sim)])],
    )


def none_was_lost(sim: Simulation) -> Checker:
    """No process had to rejoin."""
    again = [member.id for member in sim.members if internals(member.cluster).lifecycle._losses]

    def check(history: History) -> Iterable[Violation]:
        if again:
            yield Violation("a member was thrown out that was well", ", ".join(again), sim.now)

    return check


STORMS = (with_records, without_records, with_the_list_in_redis)


def storm_of(seed: int) -> Storm:
    """Each kind in turn."""
    return STORMS[seed % len(STORMS)](seed // len(STORMS))
