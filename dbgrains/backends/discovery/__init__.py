"""Cluster providers for Consul, Kubernetes, ECS and seed lists.

`kv_provider` implements membership on any key-value store with compare-and-swap, by the rules in `kv_rules`. To add a
provider, see docs/providers.md, and check it with `dbgrains.testing.conformance.cluster_provider`.
"""
