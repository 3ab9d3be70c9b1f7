"""The index of runs by state, which also groups them by `Cause`, and sorts them by time.

Members and clients recognize a workflow by its exact set of indexes, and search for exact states. So a cause or a time
can be neither another index nor another value. They are placed inside the range of their state instead:

    failed 0x00 <identity>
    failed 0x00 0xFD <time> 0x00 <identity>
    failed 0x00 0xFE declined 0x00 <identity>
    failed 0x00 0xFE declined 0x00 0xFD <time> 0x00 <identity>

Identities are ASCII, and are read from the last 0x00 on. A search for the state therefore finds all these entries.

The time is `Record.listed_us`. It is only in the entry, not in the stored value, and `latest` adds it where it is
missing. Later times sort first, so a loop that retries failed runs does not meet them again when they fail again.
"""

from functools import cached_property
from typing import Final

from dbgrains.interfaces.state_index import END_OF_VALUE
from dbgrains.state.search.index_codec import IndexCodec, SavedIndex
from dbgrains.state.value import State

CAUSE_MARK: Final = END_OF_VALUE + b"\xfe"
TIME_MARK: Final = b"\xfd"

_TIME_MAX_US: Final = 16**15 - 1


def indexed_state(state: str, cause: str) -> str:
    return f"{state}:{cause}" if cause else state


def encode_state(state: str, time_us: int) -> bytes:
    """The index value of an `indexed_state` with its time."""
    return state.encode().replace(b":", CAUSE_MARK) + END_OF_VALUE + TIME_MARK + encode_time(time_us)


def encode_time(time_us: int) -> bytes:
    return b"%015x" % (_TIME_MAX_US - time_us)


class _Codec(IndexCodec):
    def encode_part(self, value: object) -> bytes:
        return super().encode_part(value).replace(b":", CAUSE_MARK)


class StateWithCause(State[str]):
    """An indexed string that ends with an `indexed_state`."""

    @cached_property
    def _index(self) -> SavedIndex:
        return SavedIndex(self.name, _Codec(self._what, str), b"")
