"""The life cycle of a member, from the construction of a cluster object to its shutdown.

    cluster, lifecycle      the base of the public `Cluster`, and its states: start, rejoin, shutdown
    internals               what the rest of dbgrains may use of a cluster, beyond its public API
    extensions, slots       the extension points for capabilities and for users' extensions
    node                    one incarnation, with its `join` and `leave` procedures and its `topology` listener
    compatibility           whether the other members accept the version and settings of a node
    reachability            whether they can connect to it
    heartbeat, notice       what a member reports about itself to the others, and to operators
    watchdog, hard_fence    find the turn that blocks the event loop, and kill the process if it outlasts the lease
    debuggers               tells a breakpoint from a blocked event loop
    garbage_collection      keeps Python's collector from taking a member's CPU time or its lease
    access, client_guard    enforcement of the `AccessPolicy`

Start with `Node.start`. The capabilities are wired in by `dbgrains.cluster.defaults`, and this package imports none of
them.
"""
