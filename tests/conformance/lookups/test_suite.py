"""The conformance suite for lookups detects duplicate activations."""

import pytest
from one_host_lookup import OneHostLookup

from dbgrains.interfaces.plugins import Elsewhere, Granted, Later
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.conformance.identity_lookup import IdentityLookupConformance
from dbgrains.testing.conformance.lookup_changes import NODE_NAMES
from dbgrains.testing.conformance.lookup_grains import MESSAGES, Witness, grain_kind

pytestmark = pytest.mark.thorough


class CarelessLookup(OneHostLookup):
    """Grants without consulting other members, and never deactivates a grain."""

    async def admit(self, identity):
        host = self.host_of(identity.kind)
        if host is None:
            return Later(0.1, "nobody")
        if host.id != self.services.member.id:
            return Elsewhere(host.id, host.address)
        self.token += 1
        return Granted(self.token, self.services.registration)

    def changed(self, view):
        """Do nothing."""


async def test_unconfirmed_grants_fail_suite():
    witness = Witness()
    suite = IdentityLookupConformance()
    suite.spreads = False

    async with cluster_of(
        3,
        kinds=[grain_kind("user", witness)],
        messages=MESSAGES,
        client=True,
        site=MemorySite(lookup=CarelessLookup),
        node_names=NODE_NAMES,
    ) as cluster:
        with pytest.raises(AssertionError):
            await suite.test_members_change_while_a_thousand_activations_are_in_flight(cluster, witness, "join")
    assert witness.doubles != []
