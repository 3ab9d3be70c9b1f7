"""DeadLetterSummary: the cause of dead letters, which topics record and members report to operators."""

import msgspec


class DeadLetterSummary(msgspec.Struct, frozen=True):
    """The dead letters of one subscriber of a topic, without their messages."""

    topic: str
    subscriber: str
    count: int
    at: float
    """The time of the latest one, in seconds since 1970."""

    error: str
    """The error of the latest one."""
