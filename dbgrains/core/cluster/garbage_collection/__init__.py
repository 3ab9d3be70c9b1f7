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
"""

from __future__ import annotations

from typing import Final

THRESHOLD: Final = (50_000, 2, 20)
"""The thresholds that clusters set up to 0.5.0. Applications may import them as `dbgrains.run.GC_THRESHOLD`."""
