"""Identity lookups: how the activation of an identity is found, and which member may start one.

    db/                records and leases in a database; `db/lease` says what happens when a lease ends
    partition/         each member remembers where its share of the identities is active, in memory
    consistent_hash    an identity is active on the member that owns it by computation, and nothing is remembered
    single_node        one process without a cluster
    handover           tells new owners what is active when members change, for the two lookups without a database;
                       `handover_rules` decides, `handover_codec` has the messages, `handover_lookup` is their base
    batching           many requests in one call, and long work in steps

To add a lookup, begin with the one that docs/identity-lookups.md shows whole ("A lookup of your own"). Write a class
with the methods of `IdentityLookup` (`interfaces/plugins.py`, which has the types of their answers too), pass it as
`Cluster(lookup=...)`, and run the suite `dbgrains.testing.conformance.identity_lookup` on it. One that ships with
dbgrains is exported in `dbgrains/__init__`, used in `tests/typing`, and gets the suite in `tests/conformance`.
"""
