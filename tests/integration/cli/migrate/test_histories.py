"""Random histories of starts, stops, canaries, rollbacks and writes, against a model that knows what is stored."""

import asyncio
import random
from collections import Counter, defaultdict
from dataclasses import make_dataclass
from functools import cache
from itertools import batched, count, product
from typing import NamedTuple

import pytest

from dbgrains import ClusterConfig, ConfigError, LeaseConfig, LocalAffinityStrategy, State
from tests.support.migration import Site, grain_with, inside
from tests.support.postgres_quarantine import skip_quarantine
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(300), pytest.mark.gate]

EVENTS = 20
MEMBERS_MAX = 3
CONCURRENCY = 4
VERSIONS_PER_HISTORY = 5


class Version(NamedTuple):
    money: str
    """The name of a state."""
    points: str
    """The name of a field in the state `data`, or '' if the version lacks it."""
    has_note: bool
    """An unrelated state."""

    @property
    def names(self):
        return {self.money, self.points} - {""}

    @property
    def renamed(self):
        """The names whose values this version would replace with a default."""
        return {OTHER_NAME[name] for name in self.names}


OTHER_NAME = {"balance": "credits", "credits": "balance", "points": "bonus", "bonus": "points"}

VERSIONS = [Version(*values) for values in product(("balance", "credits"), ("", "points", "bonus"), (False, True))]


def edits_of(version):
    return [one for one in VERSIONS if sum(a != b for a, b in zip(one, version, strict=True)) == 1]


@cache
def class_of(version):
    data = make_dataclass("Data", [("owner", str, ""), *([(version.points, int, 0)] if version.points else [])])
    states = {version.money: State(int, default=0), "data": State(data, default=data())}
    return grain_with(**states, **({"note": State(str, default="")} if version.has_note else {}))


class Model:
    def __init__(self):
        self.stored = defaultdict(dict)
        """By grain and name."""
        self.writers = defaultdict(set)
        """By name, the versions that have stored a value."""
        self.started = []
        """In the order of their first starts."""
        self.deployed = set()
        """The versions that run, or ran last."""
        self.undone = set()
        """The versions that an earlier one has outlasted."""
        self.finished = set()
        """The versions that have run without an earlier one."""
        self.given_up = set()
        """The names whose loss was accepted, or that a new version has removed on purpose."""

    def verdict(self, version):
        """The sort of a start, and whether it must succeed. None if either is right."""
        is_new = version not in self.started
        earlier = self.started[: self.started.index(version)] if version in self.finished else self.started
        if version in self.deployed:
            return "restart", True
        if not is_new and version not in self.undone:
            return "rollback", True
        stored_names = {name for values in self.stored.values() for name in values}
        earlier_names = {name for one in earlier for name in one.names}
        if lost := version.renamed & stored_names & earlier_names:
            if not any(self.writers[name].intersection(earlier) for name in lost):
                return "rollback or loss", None  # only later code has stored them, under a name that earlier code had
            return ("given up", None) if lost <= self.given_up else ("new loss" if is_new else "returning loss", False)
        if is_new and self.stored and any(version.renamed & one.names for one in self.deployed):
            return "future loss", None  # the deployed code may store such a value at any moment
        if not version.points and {"points", "bonus"} <= earlier_names and {"points", "bonus"} & stored_names:
            return "earlier loss", None  # it removes a field whose rename may have lost values
        return "harmless", True

    def start(self, version):
        if version not in self.started:
            self.started.append(version)
            if not version.points:
                self.given_up |= {one.points for one in self.deployed}

    def run(self, versions):
        if versions:
            self.deployed = set(versions)
            self.finished.add(min(versions, key=self.started.index))
            newest = max(map(self.started.index, versions))
            self.undone = self.undone - {self.started[newest]} | set(self.started[newest + 1 :])


class History:
    def __init__(self, site, rng):
        self.site, self.rng, self.model = site, rng, Model()
        # The garbage of hundreds of members pauses the process for longer than the default storage timeout.
        site.options = lambda: {"config": ClusterConfig(lease=LeaseConfig.failover())}
        self.members, self.events, self.outcomes = [], [], Counter()
        self.numbers = count(1)
        self.versions = [rng.choice(VERSIONS)]
        while len(self.versions) < VERSIONS_PER_HISTORY:
            self.versions.append(rng.choice(edits_of(rng.choice(self.versions))))

    async def play(self):
        first_write = self.rng.choice([0, 3, 6])  # some deployments come before the first grain
        try:
            for number in range(EVENTS):
                choices = [self.deploy] + [self.start, self.canary, self.canary] * (len(self.members) < MEMBERS_MAX)
                if self.members:
                    choices += [self.stop] + [self.write] * 3 * (number >= first_write)
                await self.rng.choice(choices)()
        except AssertionError as error:
            error.add_note("\n".join(self.events))
            raise
        finally:
            for _, cluster in self.members:
                await cluster.shutdown()

    async def start(self):
        version = self.rng.choice(self.versions)
        sort, must_start = self.model.verdict(version)
        self.events.append(f"start {version}: {sort}")
        has_started = await self.try_start(version)
        assert must_start in (None, has_started)
        self.outcomes[sort] += 1
        if not has_started and self.rng.random() < 0.2:
            self.events.append("accept")
            await self.site.migrate(class_of(version), accept=["account"])
            self.model.given_up |= version.renamed
            has_started = await self.try_start(version)
            assert has_started
        return has_started

    async def try_start(self, version):
        cluster = self.site.program(class_of(version).kind(member_strategy=LocalAffinityStrategy()))
        try:
            await cluster.start_member()
        except ConfigError as error:
            assert "would lose or change stored values" in str(error)
            return False
        self.model.start(version)
        self.members.append((version, cluster))
        await self.settle()
        return True

    async def stop(self, position=None):
        version, cluster = self.members.pop(self.rng.randrange(len(self.members)) if position is None else position)
        self.events.append(f"stop {version}")
        await cluster.shutdown()
        await self.settle()

    async def canary(self):
        if await self.start():
            await self.stop(-1)

    async def deploy(self):
        if await self.start():
            while len(self.members) > 1:
                await self.stop(0)

    async def settle(self):
        self.model.run([version for version, _ in self.members])
        await until(lambda: all(len(cluster.members) == len(self.members) for _, cluster in self.members), 30)

    async def write(self):
        """Also checks that the grain still has each value that was ever stored, as far as its code can see."""
        caller, cluster = self.rng.choice(self.members)
        identity, state, number = self.rng.choice("ab"), self.rng.choice(["money", "data"]), next(self.numbers)
        stored = self.model.stored[identity]

        def change(grain):
            version = next(one for one, _ in self.members if isinstance(grain, class_of(one)))
            money, data = getattr(grain, version.money), grain.data.value
            seen = {version.money: money.value, **vars(data)}
            if state == "money":
                money.value = number
            else:
                vars(data).update({"owner": str(number)} | ({version.points: number} if version.points else {}))
            grain.context.deactivate()
            return version, seen

        version, seen = await inside(cluster, class_of(caller), identity, change)
        self.events.append(f"write {state} of {identity} with {version}")
        assert {name: seen[name] for name in version.names} == {name: stored.get(name, 0) for name in version.names}
        name = version.money if state == "money" else version.points
        stored[name] = number
        self.model.writers[name].add(version)


@pytest.mark.parametrize("batch", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2))])
async def test_start_is_refused_exactly_if_it_would_lose_values(site, seed, batch):
    """The histories mostly wait for their members, so several run concurrently, each in a cluster of its own."""
    postgres = site.database.get("postgres")
    histories = [
        History(Site(**site.database), random.Random(f"{seed} {batch} {n}")) for n in range(3 if postgres else 12)
    ]
    for history in histories if postgres else ():
        await skip_quarantine(postgres, history.site.name)

    results = []
    for group in batched(histories, CONCURRENCY, strict=False):
        results += await asyncio.gather(*(history.play() for history in group), return_exceptions=True)

    if errors := [error for error in results if error is not None]:
        raise ExceptionGroup(f"{len(errors)} of {len(histories)} histories have failed", errors)
    outcomes = sum((history.outcomes for history in histories), Counter())
    assert outcomes.keys() >= {"harmless", "restart"}
