"""Test tools: in-process clusters, real database servers, fault injection and virtual time.

Applications import them from here: `from dbgrains.testing import cluster_of`.
Each is imported on first use, because some tools need pytest or an extra. The modules are:

    cluster_fixture                    several members in one process; start here
    redis_server                       a real Redis server
    postgres_server                    a real PostgreSQL server
    fake_consul                        a fake registry with fault injection, built on `fake_server`
    member_process                     members as subprocesses that can be killed or paused
    faulty_lookup                      fault injection for the identity lookup of a `cluster_fixture`
    virtual_clock                      an event loop that runs in virtual time
    simulation/, pytest_plugin         deterministic simulation of your grains under random faults
    conformance/                       test suites for custom providers, lookups and stores
    waiting                            polling for a condition

A fake that you patch into a grain class, before or after the cluster starts, interleaves like the method that it
replaces, but runs without its transaction. Patch a workflow without `autospec`, and a hook before its grain is
activated.

See docs/guides/testing.md for a guide.
"""

lazy from dbgrains.testing.cluster_fixture import ClusterFixture, MemorySite, cluster_of
lazy from dbgrains.testing.conformance.cluster_provider import ClusterProviderConformance
lazy from dbgrains.testing.conformance.identity_lookup import IdentityLookupConformance
lazy from dbgrains.testing.conformance.identity_storage import IdentityStorageConformance
lazy from dbgrains.testing.conformance.message_log import MessageLogSuite
lazy from dbgrains.testing.conformance.ordered_provider import OrderedProviderConformance
lazy from dbgrains.testing.conformance.reminder_store import ReminderStoreSuite
lazy from dbgrains.testing.conformance.state_index import IndexedStoreSuite
lazy from dbgrains.testing.conformance.state_store import StateStoreSuite
lazy from dbgrains.testing.conformance.subscriber_store import SubscriberStoreSuite
lazy from dbgrains.testing.fake_consul import FakeConsul
lazy from dbgrains.testing.member_process import MemberProcess
lazy from dbgrains.testing.postgres_server import PostgresServer
lazy from dbgrains.testing.pytest_plugin import SeededSimulation
lazy from dbgrains.testing.redis_server import EmbeddedRedis
lazy from dbgrains.testing.simulation.checkers import Linearizable, Totals
lazy from dbgrains.testing.simulation.simulation import SimulatedClient, SimulatedMember, Simulation, Stage
lazy from dbgrains.testing.simulation.storm import Storm, StormReport, explain, run_storm
lazy from dbgrains.testing.waiting import until

__all__ = [
    "ClusterFixture",
    "ClusterProviderConformance",
    "EmbeddedRedis",
    "FakeConsul",
    "IdentityLookupConformance",
    "IdentityStorageConformance",
    "IndexedStoreSuite",
    "Linearizable",
    "MemberProcess",
    "MemorySite",
    "MessageLogSuite",
    "OrderedProviderConformance",
    "PostgresServer",
    "ReminderStoreSuite",
    "SeededSimulation",
    "SimulatedClient",
    "SimulatedMember",
    "Simulation",
    "Stage",
    "StateStoreSuite",
    "Storm",
    "StormReport",
    "SubscriberStoreSuite",
    "Totals",
    "cluster_of",
    "explain",
    "run_storm",
    "until",
]
