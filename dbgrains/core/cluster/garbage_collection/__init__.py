"""Keeps Python's garbage collector from taking a member's CPU time or its lease, without harming the host application.

A collection blocks the event loop while it traverses calls in flight and activations. It finds little there, because
reference counting frees them. But the application's own reference cycles may hold large buffers, and must not wait.

    rules       all decisions, without I/O
    throttle    postpones collections that find nothing, and times every collection; one per process
    callbacks   what the throttle installs in `gc.callbacks`
    freezer     excludes long-lived objects from collections, only in a process that `dbgrains.run` owns
    sample      tells whether deactivated grains stay in memory, which is evidence of frozen garbage
    manager     drives them for one member, and warns if a pause comes near its lease

Start with `manager`. Clients and members in virtual time have none, and `ClusterConfig.manage_gc` turns it off.

After a collection that finds little, a member postpones the next by 0.1 s, or by about 0.5 s under heavy load.

A *thaw* renews the lease, collects everything, and logs `frozen objects collected`. Its pause is as long as without
freezing, so the member first looks for evidence of garbage. The longer the pause, the more the memory must have grown
(`rules.should_thaw`). Cycles that include no grain look like growing state, so on a large member they stay until memory
is low. Outside Linux, memory always counts as low. Nothing is frozen on free-threaded Python, where it would not help.

The application's own `gc` settings take precedence, before or after the start. With its own thresholds or
`gc.disable()`, nothing is postponed or frozen. `manage_gc=False` also turns off the warning about long collections, and
the evictions that they cause.
"""
