"""The lookup that docs/identity-lookups.md shows passes the suite, as the page says; and a careless one does not."""

from __future__ import annotations

import sys

import pytest

from dbgrains.interfaces.plugins import Elsewhere, Granted, Later
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.conformance.identity_lookup import IdentityLookupConformance
from dbgrains.testing.conformance.lookup_changes import NODE_NAMES
from dbgrains.testing.conformance.lookup_grains import MESSAGES, Witness, grain_kind
from tests.architecture.pages import empty_module, examples
from tests.architecture.source import ROOT

pytestmark = pytest.mark.thorough

PAGE = ROOT / "docs" / "identity-lookups.md"

_shown = empty_module("lookup_of_the_page")
sys.modules[_shown.__name__] = _shown
for _block in examples(PAGE):
    if "OneHostLookup" in _block.text:
        exec(compile("\n" * _block.line + _block.text, str(PAGE), "exec"), _shown.__dict__)

TestOneHost = _shown.TestOneHost


class CarelessLookup(_shown.OneHostLookup):
    """Asks nobody, and ends nothing."""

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


async def test_the_suite_finds_a_lookup_that_asks_nobody():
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
