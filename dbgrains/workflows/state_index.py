"""The index of runs by state, which also groups them by `Cause`.

Released members and clients recognize a workflow by its exact set of indexes, and search for exact states. So a cause
can be neither another index nor another value. It is placed inside the range of its state instead:

    failed 0x00 <identity>
    failed 0x00 0xFE declined 0x00 <identity>

Identities are ASCII, and are read from the last 0x00 on. A search for the state therefore finds both entries.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final

from dbgrains.interfaces.state_index import END_OF_VALUE
from dbgrains.state.search.index import IndexCodec
from dbgrains.state.value import State
from dbgrains.state.value_in_memory import SavedIndex

CAUSE_MARK: Final = END_OF_VALUE + b"\xfe"


def indexed_state(state: str, cause: str) -> str:
    return f"{state}:{cause}" if cause else state


class _Codec(IndexCodec):
    def encode_part(self, value: Any) -> bytes:
        return super().encode_part(value).replace(b":", CAUSE_MARK)


class StateWithCause(State[str]):
    """An indexed string that ends with an `indexed_state`."""

    @cached_property
    def _index(self) -> SavedIndex:
        return SavedIndex(self.name, _Codec(self._what, str), b"")
