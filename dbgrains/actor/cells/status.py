"""The state of a cell: its lifecycle phase, its scheduling state and a few flags, packed into one integer.

The fields are independent of each other:

    handler       plain (0), ASYNC or MAY_WAIT: how turns are run. Set when the actor object is created
    scheduling    idle (0), SCHEDULED, HELD or RUNNING, plus SYSTEM if system messages are queued
    lifecycle     a `Phase`, plus PARKED while the cell waits for its lease
    turn          the bits in OF_ONE_TURN, which are cleared when the turn ends

They share an integer because every message needs the answer to "can I run now?". The handler bits are the lowest, and
every other bit is a reason to queue the message. So one comparison decides:

    status <= ASYNC       idle, and the turn can run inline
    status <= MAY_WAIT    idle, but the turn needs a worker task
    anything larger       busy or blocked: queue the message
"""

from enum import Enum
from typing import Final

# --- handler

ASYNC: Final = 1 << 0
"""The handler is an `async def` that cannot wait, so its coroutine finishes in one step."""
MAY_WAIT: Final = 1 << 1
"""The handler can wait, so its turns need a worker task."""

# --- scheduling

ALWAYS_BOX: Final = 1 << 2
"""Every message goes through the mailbox, even if the actor is idle."""
SCHEDULED: Final = 1 << 3
"""The cell is in the worker pool's ready queue."""
RUNNING: Final = 1 << 4
"""A turn is in progress, or a worker is between two turns of this cell."""
SYSTEM: Final = 1 << 5
"""System messages are queued."""
HELD: Final = 1 << 17
"""The cell has left the ready queue without running its messages, for backpressure. A new message schedules it."""
BUSY: Final = SCHEDULED | RUNNING
"""The cell will check its queues anyway, so it must not be scheduled again."""

# --- lifecycle

SUSPENDED: Final = 1 << 6
PARKED: Final = 1 << 7
"""The cell has work, but no valid lease. `fence_opened` resumes it."""
UNSTARTED: Final = 1 << 8
STOPPING: Final = 1 << 9
STOPPED: Final = 1 << 10
ENDED: Final = STOPPING | STOPPED
PHASE_BITS: Final = UNSTARTED | SUSPENDED | ENDED
BLOCKED: Final = PHASE_BITS | PARKED
"""No user message may run."""


class Phase(Enum):
    """The lifecycle phase of an actor. `Cell._enter` changes it.

        STARTING ---> ACTIVE <---> FAILED        A restart leads back to STARTING from any of these four phases.
           |            ^                        A stop leads to STOPPING, and then to STOPPED.
           v            | resume                 An actor that is cut off goes directly to STOPPED.
        START_FAILED ---+

    The values are the phase's status bits, which hot paths test directly.
    """

    STARTING = UNSTARTED
    """The Started turn has not finished."""
    START_FAILED = UNSTARTED | SUSPENDED
    """The constructor or the Started turn has failed, and the actor waits for its supervisor."""
    ACTIVE = 0
    FAILED = SUSPENDED
    """The actor waits for its supervisor's decision, or for a delayed restart."""
    STOPPING = ENDED & ~STOPPED
    STOPPED = ENDED


# --- turn

KEPT: Final = 1 << 11
"""The handler has taken the sender of the current message, so the response may come later."""
RESPONDED: Final = 1 << 12
"""The current message has had its response."""
SYSTEM_TURN: Final = 1 << 13
"""The current turn is a lifecycle step, not a user message."""
SHARED: Final = 1 << 14
"""Other turns may also respond to the current message: see `SharedRequest`."""
APPLIED: Final = 1 << 15
"""`apply` has replaced the turn's original message and sender."""
APPLIED_IN_METHOD: Final = 1 << 16
"""The replaced message was a method call. The method's return value still goes to its original caller."""
OF_ONE_TURN: Final = KEPT | RESPONDED | SYSTEM_TURN | SHARED | APPLIED | APPLIED_IN_METHOD
