"""Which failures of a reminder call use an attempt."""

import pytest

from dbgrains.errors import (
    AccessDeniedError,
    ActivationFailedError,
    ClusterNotRunningError,
    ConnectionLostError,
    DbgrainsError,
    FencedError,
    GrainError,
    IdentityRefusedError,
    MessageError,
    NoMemberForKindError,
    Outcome,
    OverloadedError,
    QueueTimeoutError,
    RequestTimeoutError,
    UnreachableError,
)
from dbgrains.jobs.queue.calls import MethodMissingError
from dbgrains.jobs.queue.rules import counts_as_attempt


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        # The grain has failed, or took too long.
        (GrainError("sold out"), True),
        (RequestTimeoutError("no answer"), True),
        (ActivationFailedError("on_started raised"), True),
        (MessageError("its answer can't travel"), True),
        # Retrying cannot succeed until the cause is fixed.
        (IdentityRefusedError("no such shop"), True),
        (AccessDeniedError("members may not"), True),
        # The grain was not reached.
        (RequestTimeoutError("no member had room in time", outcome=Outcome.NOT_STARTED), False),
        (QueueTimeoutError("no room in time"), False),
        (OverloadedError("full"), False),
        (UnreachableError("refused"), False),
        (NoMemberForKindError("nobody hosts it"), False),
        (ClusterNotRunningError("it is leaving"), False),
        (MethodMissingError("an older class"), False),
        # The grain's member crashed.
        (ConnectionLostError("broke"), False),
        (FencedError("lost its lease"), False),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, DbgrainsError) else str(value),
)
def test_only_grain_failure_uses_attempt(error: DbgrainsError, expected: bool):
    assert counts_as_attempt(error) is expected
