"""A Cluster can be constructed without an event loop: at module level, or for `dbgrains.run`."""

from __future__ import annotations

from dbgrains import Cluster, InMemoryAgent, InMemoryProvider, SingleNodeIdentityLookup


def test_constructor_needs_no_event_loop():
    cluster = Cluster(name="early", provider=InMemoryProvider(InMemoryAgent()), lookup=SingleNodeIdentityLookup())

    assert cluster.state.value == "new"


def test_topics_and_reminders_need_no_event_loop():
    cluster = Cluster("early", redis="redis://localhost")

    assert cluster.state.value == "new"
