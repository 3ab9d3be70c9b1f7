"""Status."""

from __future__ import annotations

from typing import Final

ASYNC: Final = 1
"""The handler is an `async def` that cannot wait: its coroutine is stepped to the end."""
MAY_WAIT: Final = 2
"""Turns may wait, so they need a worker."""
ALWAYS_BOX: Final = 4
"""Every message passes through the mailbox, also while the actor is idle."""
SCHEDULED: Final = 8
"""In the workers' queue."""
RUNNING: Final = 16
"""A turn runs, or a worker is between two turns of this cell."""
SYSTEM: Final = 32
"""System messages wait."""
SUSPENDED: Final = 64
"""The actor failed, and its supervisor has not decided yet."""
PARKED: Final = 128
"""The gate is shut; `gate_opened` goes on."""
UNSTARTED: Final = 256
"""The Started turn has not ended yet."""
STOPPING: Final = 512
STOPPED: Final = 1024
KEPT: Final = 2048
"""The handler has taken the sender of the current message: an answer may come later."""
RESPONDED: Final = 4096
"""The current message has been answered."""
SYSTEM_TURN: Final = 8192
"""The turn that waits is a step of the lifecycle, not a user message."""
SHARED: Final = 16384
"""Other turns may answer the current message, too: see `SharedRequest`."""
APPLIED: Final = 32768
"""`apply` has replaced the message and the sender with which the turn began."""
APPLIED_IN_METHOD: Final = 65536
"""That message was the call of a method. What the method returns is for its own caller all the same."""
BLOCKED: Final = SUSPENDED | PARKED | UNSTARTED | STOPPING | STOPPED
"""Bits with which no user message is run."""
BUSY: Final = SCHEDULED | RUNNING
"""Bits with which the queues will be checked anyway, so the cell must not be scheduled."""
ENDED: Final = STOPPING | STOPPED
OF_ONE_TURN: Final = KEPT | RESPONDED | SYSTEM_TURN | SHARED | APPLIED | APPLIED_IN_METHOD
