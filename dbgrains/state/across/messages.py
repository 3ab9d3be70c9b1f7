"""The messages from a coordinator to a hold, and their replies. A call is sent as the ordinary message of its method.

They go to an address that exists only during the hold. So none can reach a later activation, or a member of an older
release, which would commit a call on its own.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.core.cluster.client_guard import ACROSS_MESSAGE_PREFIX
from dbgrains.interfaces.several_writes import FencedWrite
from dbgrains.interfaces.state_store import SaveReply
from dbgrains.model.identity import ClusterIdentity

if TYPE_CHECKING:
    from dbgrains.remote.serializer import Serializers


class KeepHolding(msgspec.Struct, frozen=True):
    """Shows that the coordinator is alive. The reply is True if other work waits for the held grain."""


class Prepare(msgspec.Struct, frozen=True):
    """Asks a participant to hand over its part of the commit. The reply is `Prepared`."""


class Prepared(msgspec.Struct, frozen=True):
    part: FencedWrite | None = None
    """None if the grain has no state, or if it `asks_again`."""
    asks_again: bool = False
    """True if its commit starts with changes that cannot be rolled back. It makes them at the next `Prepare`, which is
    sent once no other participant can refuse."""


class Verdict(Enum):
    COMMITTED = "committed"
    ABORTED = "aborted"
    """The commit was not applied, and never will be."""
    UNKNOWN = "unknown"


class Release(msgspec.Struct, frozen=True):
    """Ends a hold. It has no reply."""

    verdict: Verdict
    rejection: SaveReply | None = None
    """Set for the participant whose part the store has rejected."""


# --- the wire form of `Prepared` ------------------------------------------------------------------------------


class _Strict(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """An older coordinator refuses a write that uses a newer field, instead of committing it without that field."""


class _MapWrite(_Strict):
    entries: dict[bytes, bytes | None] = {}
    drops_before: bytes | None = None
    clears: bool = False


class _ReminderWrite(_Strict):
    due_us: int
    at_us: int | None
    plan: str
    progress: str
    before: int | None = None


class _IndexWrite(_Strict):
    versions: str
    values: dict[str, bytes | None] = {}


class _Write(_Strict):
    id: str
    values: dict[str, bytes | None] = {}
    maps: dict[str, _MapWrite] = {}
    reminders: dict[str, _ReminderWrite] = {}
    index: _IndexWrite | None = None
    forgets: bool = False
    done_calls: list[tuple[str, str]] = []
    _keeps_reminders: bool = False
    _keeps_keys: bool = False


class _FencedWrite(_Strict):
    cluster_identity: ClusterIdentity
    member: str
    token: int
    version: int
    write: _Write | None = None


class _Prepared(_Strict):
    part: _FencedWrite | None = None
    asks_again: bool = False


_DECODER: Final = msgspec.msgpack.Decoder(_Prepared)


def encode_prepared(prepared: Prepared) -> bytes:
    return msgspec.msgpack.encode(msgspec.convert(prepared, _Prepared, from_attributes=True))


def decode_prepared(payload: bytes) -> Prepared:
    return msgspec.convert(_DECODER.decode(payload), Prepared, from_attributes=True)


def register_messages(serializers: Serializers, hold: type) -> None:
    for cls in (hold, KeepHolding, Prepare, Release):
        serializers.register(cls, ACROSS_MESSAGE_PREFIX + cls.__name__)
    serializers.register(Prepared, ACROSS_MESSAGE_PREFIX + "Prepared", encode=encode_prepared, decode=decode_prepared)
