"""CallRecord: what a checked call has done. Maps, lists and blocks add to it, and `call_check` judges it."""

from collections.abc import Iterable
from contextvars import ContextVar
from itertools import islice
from typing import Final

from dbgrains.core.cluster.internals import internals
from dbgrains.state.checks.mutation_watch import MutationWatch
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.state.encoding.versioned import VersionedCodec

ENTRIES_MAX: Final = 10
"""How many written entries or items of one call, and how many read entries, are compared with their loaded form."""


class CallRecord:
    def __init__(self, context: ActivationView) -> None:
        self.context: ActivationView | None = context
        """None once the call has ended. Its tasks may outlive it."""
        self.reads = MutationWatch(is_thorough=internals(context.system.cluster).is_development)
        self.has_written = False
        self.validations = 0
        """How often `save_later` has encoded a value."""
        self.written: list[tuple[VersionedCodec, object]] = []
        """The first map entries and list items that the call has stored."""

    def add_written(self, codec: VersionedCodec, values: Iterable[object]) -> None:
        self.written += [(codec, value) for value in islice(values, ENTRIES_MAX - len(self.written))]

    def close(self) -> None:
        self.context = None
        self.reads.clear()
        self.written.clear()


CALL_RECORD: Final = ContextVar[CallRecord | None]("dbgrains_call_record", default=None)


def record_of(context: ActivationView) -> CallRecord | None:
    """The record of the running code's call, if that call is being checked."""
    record = CALL_RECORD.get()
    return record if record is not None and record.context is context else None
