"""The database-backed identity lookup: leases, activation records and fencing tokens.

Start with `lookup`, which explains the protocol. `incarnation` connects the modules below, and gossips the highest
fencing tokens.

Where fencing happens:

    state writes  in the database, atomically with the write: `check_writer` in backends/redis/lua/identity/_writer.lua,
                  backends/postgres/state.py, backends/memory/database.py
    turns, sends  in the process: actor/fence.py compares the clock with the lease expiry, which `shard` sets

Decisions, without I/O:

    lease         the lease state machine and its safety rules R1 to R8
    claim_rules   the next step after a claim succeeds or fails

I/O:

    lease_loop    renews the lease of one shard
    shard         holds that lease and updates its fences
    claims        claims, releases and reads records in batches
    reconcile     confirms or drops activations after a lapse or data loss; `local_activations` finds them
    orphans       releases records that have no activation
    audit         periodically compares activations with records
    grant_status  reports whether new activations can start
    cleanup       deletes the records of dead members and revokes the leases of blocked members
    storage       the protocol that a database implements
"""
