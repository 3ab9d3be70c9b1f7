"""FaultyLookup: wraps a lookup and makes its calls fail, for tests of what callers notice.

    site = FaultedSite(MemorySite(), seed=7, share=0.2)
    async with cluster_of(3, site=site, kinds=[...]) as cluster: ...

A call fails before the lookup was asked, or after: then it has taken effect, but the caller doesn't know. Messages
between members that the lookup sends fail in the same way.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any, Final, cast

from dbgrains.errors import DbgrainsError, RequestTimeoutError, StorageUnavailableError
from dbgrains.interfaces.plugins import Admission, Asker, BulkLookup, ClusterServices, IdentityLookup, Placement
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import Member
from dbgrains.testing.cluster_fixture import Parts, Site

LATE_S: Final = 0.05
"""Delay of calls that never fail."""


class Faults:
    """Decides by a seed which calls fail: a `share` of all, and none after `end`."""

    def __init__(self, seed: int, share: float) -> None:
        self.share = share
        self.count = 0
        """Number of faults so far."""
        self._random = random.Random(seed)

    def strikes(self) -> bool:
        """True if the next call fails."""
        struck = self.share > 0 and self._random.random() < self.share
        self.count += struck
        return struck

    def comes_first(self) -> bool:
        """True if this fault comes before the call takes effect, or after."""
        return self._random.random() < 0.5

    def end(self) -> None:
        """Let no more calls fail."""
        self.share = 0.0

    async def around(self, work: Any, error: DbgrainsError) -> Any:
        """The result of `work`, or `error` before or after the work was done."""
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
        """Find the owner; may fail, and the caller tries again."""
        error = StorageUnavailableError("locate: a fault was injected", retry_after_s=0.01)
        return cast("Member | None", await self._faults.around(self.lookup.locate(identity, avoid), error))

    async def admit(self, identity: ClusterIdentity) -> Admission:
        """Ask the lookup. May fail, also after the grant was given."""
        error = StorageUnavailableError("admit: a fault was injected", retry_after_s=0.01)
        return cast(Admission, await self._faults.around(self.lookup.admit(identity), error))

    async def release(self, identity: ClusterIdentity, token: int) -> None:
        """Release the grant; may be late, but never raises."""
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
    """A `FaultyLookup` for a `BulkLookup`, which is asked in another way."""

    def ask(self, identity: ClusterIdentity, asker: Asker) -> None:
        """Ask the lookup. May fail, also after the grant was given."""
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
    """An asker that gets an error, whatever the answer is."""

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
    """Wrap a lookup. The cluster asks the result in the same way as the lookup itself."""
    return FaultyBulkLookup(lookup, faults) if isinstance(lookup, BulkLookup) else FaultyLookup(lookup, faults)


class _FaultyServices:
    """The services of a cluster whose members don't always reach each other."""

    def __init__(self, services: ClusterServices, faults: Faults) -> None:
        self._services = services
        self._faults = faults

    def __getattr__(self, name: str) -> Any:
        return getattr(self._services, name)

    async def ask(self, member: Member, name: str, message: object, timeout_s: float) -> Any:
        error = RequestTimeoutError(f"{name} of {member.id}: a fault was injected")
        return await self._faults.around(self._services.ask(member, name, message, timeout_s), error)


class FaultedSite:
    """A `Site` whose lookups have faults."""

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
