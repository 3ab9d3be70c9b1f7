"""Identity lookups: they locate the activation of an identity, and grant one member the right to activate it.

    db/                activation records and leases in a database; `db/lease` covers lease expiry
    partition/         a distributed in-memory directory, partitioned among the members
    consistent_hash    no directory: hashing determines the member that hosts an identity
    single_node        one process, without a cluster
    handover/          ownership transfer on membership changes, for `partition` and `consistent_hash`
    batching           combines concurrent requests into batches
    process_lock       proves that a process on this host is dead

To write a lookup, implement `IdentityLookup`, pass it as `Cluster(lookup=...)`, and check it with
`dbgrains.testing.conformance.identity_lookup`. examples/extending has a complete example. A built-in lookup is
also exported from `dbgrains`, and covered in `tests/typing` and `tests/conformance`.
"""
