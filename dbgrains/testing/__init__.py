"""Test tools: in-process clusters, real database servers, fault injection and virtual time.

Applications may use them in their own tests. Start with `cluster_fixture`, which runs several members in one process.
The other modules are:

    redis_server                       a real Redis server
    redis_deployments                  real Sentinel and Redis Cluster deployments
    postgres_server                    a real PostgreSQL server
    fake_consul, fake_kubernetes       fake registries with fault injection, built on `fake_server`
    member_process                     members as subprocesses that can be killed or paused
    faulty_lookup                      fault injection for the identity lookup of a `cluster_fixture`
    virtual_clock                      an event loop that runs in virtual time
    simulation/, pytest_plugin         deterministic simulation of your grains under random faults
    conformance/                       test suites for custom providers, lookups and stores
    waiting                            polling for a condition

See docs/guides/testing.md for a guide.
"""
