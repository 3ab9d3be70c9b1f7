"""Fault injection for identity lookups, to test how failures affect callers.

    site = FaultedSite(MemorySite(), seed=7, share=0.2)
    async with cluster_of(3, site=site, kinds=[...]) as cluster: ...

A call fails either before or after it reaches the lookup. In the second case it has taken effect, but the caller cannot
know that. Requests that the lookup sends to other members fail in the same way.
"""

import asyncio
import random
from typing import Any, Final, cast

from dbgrains.errors import DbgrainsError, RequestTimeoutError, StorageUnavailableError
from dbgrains.interfaces.plugins import Admission, Asker, BulkLookup, ClusterServices, IdentityLookup, Placement
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import Member
from dbgrains.testing.cluster_fixture import Parts, Site

LATE_S: Final = 0.05
"""Delay injected into calls that must not fail."""


class Faults:
    """A seeded source of faults. The fraction `share` of all calls fails, until `end` is called."""

    def __init__(self, seed: int, share: float) -> None:
        self.share = share
        self.count = 0
        """Number of faults injected so far."""
        self._random = random.Random(seed)

    def strikes(self) -> bool:
        """True if the next call should fail."""
        struck = self.share > 0 and self._random.random() < self.share
        self.count += struck
        return struck

    def comes_first(self) -> bool:
        """True if the fault should occur before the call takes effect, and False if after."""
        return self._random.random() < 0.5

    def end(self) -> None:
        """Stop injecting faults."""
        self.share = 0.0

    async def around(self, work: Any, error: DbgrainsError) -> Any:
        """Return the result of `work`, or raise `error` before or after running it."""
        if self.strikes():
            if self.comes_first():
                work.close()
                raise error
            await work
            raise error
        return await work


class FaultyLookup:
    """An `IdentityLookup` whose calls may fail."""

    def __init__(self, lookup: IdentityLookup, faults: Faults) -> None:
        self.lookup = lookup
        self._faults = faults

    @property
    def settings(self) -> str:
        return self.lookup.settings

    async def start(self, services: ClusterServices) -> None:
        """Start the wrapped lookup, without faults."""
        await self.lookup.start(cast(ClusterServices, _FaultyServices(services, self._faults)))

    async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> Member | None:
        """Locate the owner, or raise a retryable error."""
        error = StorageUnavailableError("locate: a fault was injected", retry_after_s=0.01)
        return cast("Member | None", await self._faults.around(self.lookup.locate(identity, avoid), error))

    async def admit(self, identity: ClusterIdentity) -> Admission:
        """Request admission. May fail even after the lookup has granted it."""
        error = StorageUnavailableError("admit: a fault was injected", retry_after_s=0.01)
        return cast(Admission, await self._faults.around(self.lookup.admit(identity), error))

    async def release(self, identity: ClusterIdentity, token: int) -> None:
        """Release the grant, possibly after a delay. Never raises an injected error."""
        if self._faults.strikes():
            await asyncio.sleep(LATE_S)
        await self.lookup.release(identity, token)

    async def find(self, identity: ClusterIdentity) -> Placement | None:
        """Find the placement, without faults."""
        return await self.lookup.find(identity)

    async def stop(self) -> None:
        """Stop the wrapped lookup, without faults."""
        await self.lookup.stop()


class FaultyBulkLookup(FaultyLookup):
    """A `FaultyLookup` that also implements the callback interface of `BulkLookup`."""

    def ask(self, identity: ClusterIdentity, asker: Asker) -> None:
        """Request admission. May fail even after the lookup has granted it."""
        lookup = cast(BulkLookup, self.lookup)
        if not self._faults.strikes():
            lookup.ask(identity, asker)
            return
        error = StorageUnavailableError("ask: a fault was injected", retry_after_s=0.01)
        if self._faults.comes_first():
            asker.refused(error)
        else:
            lookup.ask(identity, _FailingAsker(asker, error))


class _FailingAsker:
    """An `Asker` that turns every result into an error."""

    def __init__(self, asker: Asker, error: DbgrainsError) -> None:
        self._asker = asker
        self._error = error

    def admitted(self, admission: Admission) -> bool:
        self._asker.refused(self._error)
        return True

    def refused(self, error: DbgrainsError) -> None:
        self._asker.refused(self._error)

    @property
    def is_waiting(self) -> bool:
        return self._asker.is_waiting


def with_faults(lookup: IdentityLookup, faults: Faults) -> FaultyLookup:
    """Wrap a lookup with fault injection. The wrapper is a `BulkLookup` if `lookup` is one."""
    return FaultyBulkLookup(lookup, faults) if isinstance(lookup, BulkLookup) else FaultyLookup(lookup, faults)


class _FaultyServices:
    """`ClusterServices` whose requests to other members may time out."""

    def __init__(self, services: ClusterServices, faults: Faults) -> None:
        self._services = services
        self._faults = faults

    def __getattr__(self, name: str) -> Any:
        return getattr(self._services, name)

    async def ask(self, member: Member, name: str, message: object, timeout_s: float) -> Any:
        error = RequestTimeoutError(f"{name} of {member.id}: a fault was injected")
        return await self._faults.around(self._services.ask(member, name, message, timeout_s), error)


class FaultedSite:
    """A `Site` that injects faults into the lookups of another site."""

    def __init__(self, site: Site, *, seed: int, share: float = 0.2) -> None:
        self.site = site
        self.faults = Faults(seed, share)

    def parts(self) -> Parts:
        parts = self.site.parts()
        parts.lookup = with_faults(parts.lookup, self.faults)
        return parts

    async def open(self, cluster: str) -> None:
        await self.site.open(cluster)

    async def close(self) -> None:
        self.faults.end()
        await self.site.close()
