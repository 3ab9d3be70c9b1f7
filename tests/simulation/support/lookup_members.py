"""An imitation of the cluster around real identity lookups, which checks their invariants in virtual time.

A member stores its activations, admits one at a time per identity, lets grains take turns behind their fences, and
rejoins when it is lost. `lookup_database` and `lookup_registry` add the backend that a lookup needs, with its faults.

These invariants are checked, unless the membership provider is unordered:

    I1  at no time may two activations of one identity act
    I2  a token of an identity belongs to one incarnation
    I3  effects on an identity come with tokens that never fall
"""

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from dbgrains.actor.fence import Fence
from dbgrains.config import ClusterConfig, LeaseConfig
from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.plugins import Admission, Elsewhere, Granted, IdentityLookup, Later
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import Member

T = TypeVar("T")
M = TypeVar("M", bound="SimulatedMember")

CLUSTER = "test"
KIND = "counter"


def identity(name: str) -> ClusterIdentity:
    return ClusterIdentity(KIND, name)


class Grain:
    """An activation: a token behind a fence. It may act until its deactivation is complete."""

    def __init__(self, member: SimulatedMember, name: str, granted: Granted) -> None:
        self.member = member
        self.name = name
        self.cluster_identity = identity(name)
        self.token = granted.token
        self.fence: Fence | None = granted.gate
        self.alive = True
        self.ending = False

    @property
    def may_act(self) -> bool:
        """Only an unordered provider has activations without a fence."""
        if not self.alive or self.member.is_halted:
            return False
        return not self.member.cluster.ordered if self.fence is None else self.fence.is_open

    def change_fence(self, fence: Fence) -> None:
        self.fence = fence

    def __repr__(self) -> str:
        return f"{self.name}@{self.member.id}#{self.token}"


class SimulatedMember(ABC):
    """One process, and the `ClusterServices` of its lookup. It may have several incarnations, one after the other."""

    cluster_name = CLUSTER
    is_client = False
    member: Member
    lookup: IdentityLookup

    def __init__(self, cluster: LookupCluster[Any], name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.incarnation = 0
        self.config = cluster.config
        self.random = random.Random(cluster.random.random())
        self.active: dict[str, Grain] = {}
        self.hidden: set[Grain] = set()
        """Granted and acting, but not listed yet (a Started turn), or not any more (a Stopping turn)."""
        self.starting: set[str] = set()
        self.dropped: list[tuple[Grain, str]] = []
        self.losses: list[str] = []
        self.hears_of_block: Callable[[str], None] = lambda member_id: None
        self._locks: dict[str, asyncio.Lock] = {}
        self._tasks: dict[asyncio.Task[Any], None] = {}

    # --- ClusterServices ---

    def on_block(self, blocked: Callable[[str], None]) -> None:
        self.hears_of_block = blocked

    def say(self, key: str, value: object) -> None:
        self.cluster.said[key, self.name] = value

    def said(self, key: str) -> list[object]:
        return [value for (told, _), value in self.cluster.said.items() if told == key]

    def activations(self) -> list[Grain]:
        return list(self.active.values())

    def find_activation(self, identity: ClusterIdentity) -> Grain | None:
        return self.active.get(identity.identity)

    def is_activating(self, identity: ClusterIdentity) -> bool:
        return identity.identity in self.starting

    def passivate(self, grain: Grain) -> None:
        """The grain stays listed until the lookup has released it."""
        if not grain.ending:
            grain.ending = True
            self._spawn(self._end(grain))

    def drop(self, grain: Grain, reason: str) -> None:
        self.dropped.append((grain, reason))
        self._kill(grain)

    def reject_requests(self, fence: Fence, refusal: Callable[[], DbgrainsError]) -> None:
        fence.reject_requests(refusal)

    def notify(self, what: str, text: str) -> None:  # noqa: B027
        """Discard notifications for operators."""

    def lost(self, reason: str) -> None:
        self.losses.append(reason)
        for grain in self.grains:
            self.drop(grain, reason)
        self._spawn(self._rejoin())

    # --- the process ---

    @property
    def id(self) -> str:
        return self.member.id

    @property
    @abstractmethod
    def is_halted(self) -> bool:
        """A crashed or paused process does nothing, whatever its fences allow."""

    async def awake(self) -> None:  # noqa: B027
        """Wait while the process is paused, if its backend can pause it."""

    def crash(self) -> None:
        for grain in self.grains:
            self._kill(grain)
        self.hidden.clear()

    @abstractmethod
    async def _rejoin(self) -> None:
        """Start the next incarnation."""

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    # --- its grains ---

    @property
    def grains(self) -> list[Grain]:
        """All activations, whether they are listed or hidden."""
        return [*self.active.values(), *self.hidden]

    async def call(self, name: str, *, starting_s: float = 0.0, turn_s: float = 0.0) -> str:
        """One request for a grain: 'ok', or why not ('moved:<member>', 'later', 'fenced', 'refused', 'not here')."""
        await self.awake()
        grain: Grain | str | None = self.active.get(name)
        if grain is None or grain.ending:
            grain = await self._activated(name, starting_s)
        if isinstance(grain, str):
            return grain
        if not grain.may_act:
            return "fenced"
        if turn_s:
            await asyncio.sleep(turn_s)
            await self.awake()
            if not grain.may_act:
                return "fenced"
        self.cluster.effect(grain)
        return "ok"

    async def deactivate(self, name: str) -> None:
        """Unlist the grain, stop it, and release it. Cancelling the caller changes nothing."""
        await asyncio.shield(self._spawn(self._deactivated(name)))

    def admitted(self, name: str, admission: Admission) -> Grain | str:
        """The new activation, which is still hidden, or the reason why the lookup has granted none."""
        match admission:
            case Elsewhere(member_id, _):
                return f"moved:{member_id}"
            case Later() as later:
                if later.sooner is not None:
                    later.sooner.cancel()
                return "later"
            case granted:
                grain = Grain(self, name, granted)
                self.hidden.add(grain)
                self.cluster.granted(grain)
                return grain

    def started(self, grain: Grain) -> None:
        """List a new activation, unless it has been dropped."""
        self.hidden.discard(grain)
        if grain.alive:
            self.active[grain.name] = grain

    @abstractmethod
    async def _activate(self, name: str, starting_s: float) -> Grain | str:
        """Query the lookup, and pass its response to `admitted` and a new activation to `started`."""

    async def _activated(self, name: str, starting_s: float) -> Grain | str:
        async with self._locks.setdefault(name, asyncio.Lock()):
            if (grain := self.active.get(name)) is not None:
                return "later" if grain.ending else grain
            self.starting.add(name)
            try:
                return await self._activate(name, starting_s)
            finally:
                self.starting.discard(name)

    async def _deactivated(self, name: str) -> None:
        async with self._locks.setdefault(name, asyncio.Lock()):
            if (grain := self.active.pop(name, None)) is None:
                return
            self.starting.add(name)
            self.hidden.add(grain)
            try:
                await self._end(grain)
            finally:
                self.hidden.discard(grain)
                self.starting.discard(name)

    async def _end(self, grain: Grain) -> None:
        lookup = self.lookup
        await asyncio.sleep(self.random.expovariate(1 / 0.02))  # its Stopping turn
        await self.awake()
        grain.alive = False
        await lookup.release(grain.cluster_identity, grain.token)
        self._kill(grain)

    def _kill(self, grain: Grain) -> None:
        grain.alive, grain.ending = False, True
        if self.active.get(grain.name) is grain:
            del self.active[grain.name]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.id}, {sorted(self.active)})"


class LookupCluster(Generic[M]):
    """The members, and the checks of their activations."""

    def __init__(self, seed: int, lease: LeaseConfig, *, ordered: bool = True) -> None:
        self.random = random.Random(seed)
        self.config = ClusterConfig(lease=lease)
        self.ordered = ordered
        self.members: list[M] = []
        self.said: dict[tuple[str, str], object] = {}
        """The members' gossip, by key and name. It reaches all of them immediately."""
        self.violations: list[str] = []
        self.activations = 0
        self.effects = 0
        self.double_s = 0.0
        """The total time for which some identity had two activations that could act."""
        self._owners: dict[tuple[str, int], str] = {}
        self._last_to_act: dict[str, Grain] = {}
        self._judged_at = 0.0

    @property
    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def owner(self, name: str) -> M | None:
        """The member that runs `name` now."""
        return next((member for member in self.members if name in member.active), None)

    async def until(self, condition: Callable[[], Any], timeout_s: float = 30.0) -> None:
        """Wait in virtual time; AssertionError when it does not become true."""
        deadline = self.now + timeout_s
        while not condition():
            assert self.now < deadline, f"not within {timeout_s:g} s: {self.members}"
            await asyncio.sleep(0.01)

    def granted(self, grain: Grain) -> None:
        self.activations += 1
        owner = self._owners.setdefault((grain.name, grain.token), grain.member.id)
        if owner != grain.member.id:
            self._violated("I2", f"{grain} has the token of {owner}")
        self.judge()

    def effect(self, grain: Grain) -> None:
        self.effects += 1
        last = self._last_to_act.get(grain.name)
        if last is not None and grain.token < last.token:
            self._violated("I3", f"{grain} acts after {last}")
        self._last_to_act[grain.name] = grain
        self.judge()

    def judge(self) -> None:
        """Check I1 at this instant."""
        double = False
        if self._has_duplicates():
            acting: dict[str, Grain] = {}
            for grain in (grain for member in self.members for grain in member.grains):
                if grain.may_act and (other := acting.setdefault(grain.name, grain)) is not grain:
                    double = True
                    self._violated("I1", f"{other} and {grain}")
        if double:
            self.double_s += self.now - self._judged_at
        self._judged_at = self.now

    async def watch(self, interval_s: float = 0.05) -> None:
        """Check I1 until cancelled."""
        while True:
            self.judge()
            await asyncio.sleep(interval_s)

    def _has_duplicates(self) -> bool:
        """Whether an identity has two activations. That is rare, and much cheaper to check than every fence."""
        names: list[str] = []
        for member in self.members:
            names += member.active
            if member.hidden:
                names += [grain.name for grain in member.hidden]
        return len(set(names)) < len(names)

    def _violated(self, invariant: str, how: str) -> None:
        if self.ordered:
            self.violations.append(f"{invariant} at {self.now:.3f}: {how}")
