"""Conformance suite for identity storages. Subclass it, and provide the `storage_factory` fixture.

    class TestMyStorage(IdentityStorageConformance):
        @pytest.fixture
        async def storage_factory(self): ...   # yields a StorageFactory for one empty or shared database

Each test uses its own cluster name, so all tests can share a database. Tests that step the clock or restart the
database are skipped unless the factory supports that.
"""

from dbgrains.testing.conformance.storage_claims import ClaimRules
from dbgrains.testing.conformance.storage_history import HistoryRules
from dbgrains.testing.conformance.storage_leases import LeaseRules
from dbgrains.testing.conformance.storage_life import StorageRules
from dbgrains.testing.conformance.storage_scene import Node, Scene, StorageFactory
from dbgrains.testing.conformance.storage_state import StateRules
from dbgrains.testing.conformance.storage_sweep import SweepRules

__all__ = ["IdentityStorageConformance", "Node", "Scene", "StorageFactory"]


class IdentityStorageConformance(LeaseRules, ClaimRules, HistoryRules, SweepRules, StateRules, StorageRules):
    """The tests that every identity storage must pass."""
