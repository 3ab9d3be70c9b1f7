"""RegistryProvider, in situations that need an exact sequence of reads."""

import itertools

import msgspec
import pytest

from dbgrains import ConfigError
from dbgrains.backends.discovery.kv_provider import RegistryProvider
from dbgrains.backends.discovery.kv_rules import Entry, Registration, describe
from dbgrains.model.topology import Member
from dbgrains.testing.conformance.cluster_provider import RecordingServices

pytestmark = pytest.mark.slow

NEWER = Member("newer", "127.0.0.1:7000")


class LateRegistry:
    """Empty at first. In each later read, `NEWER` has renewed."""

    def __init__(self):
        self._reads = itertools.count()

    async def open(self, cluster, timeout_s): ...

    async def close(self): ...

    async def read(self):
        beats = next(self._reads)
        registration = Registration(address=NEWER.address, member=describe(NEWER), found=1, beats=beats)
        return {NEWER.id: Entry(str(beats), msgspec.json.encode(registration))} if beats else {}


async def test_displacing_member_registers_late():
    services = RecordingServices("shop", Member("displaced", NEWER.address))
    services.uses_views, services.is_reached = True, False
    provider = RegistryProvider(LateRegistry())
    provider._displaced_by = NEWER.id
    with pytest.raises(ConfigError, match="also advertised by member newer"):
        await provider.start(services)
