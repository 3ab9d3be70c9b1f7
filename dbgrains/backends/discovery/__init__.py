"""Cluster providers (member discovery) for Consul, Kubernetes, Amazon ECS and seed lists.

`consul` and `kubernetes` are thin adapters for `kv_provider`, which implements ordered membership on any key-value
store with compare-and-swap, by the rules in `kv_rules`. `ecs` and `seeds` are unordered. To add a provider, see
docs/design/backends.md, and check it with `dbgrains.testing.conformance.cluster_provider`.

A *view-based* lookup is one without a database (partition or consistent hash). It derives ownership from the membership
view, so providers take extra care to keep a member listed for as long as it may run grains.
"""
