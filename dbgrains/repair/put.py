"""PutState: replaces states of one grain by an operator's JSON, in one write.

The owner compares the JSON with what is stored, after its pending saves. So a mask stands for the current secret, and
repeating a request is harmless.

The rules of `dbgrains state put`, beyond docs/operations/repairing-state.md:

* The file may be JSON lines, indented JSON or one array. A line that equals what is stored counts as unchanged.
* An omitted field gets its default, unless that is a generated one, such as an id. Unknown fields, jobs and idempotency
  keys stay.
* `get` shows a value with over 2,000 levels as `{"$msgpack": ...}`, its bytes in base64.
* A line's `"digests"` show what `get` has read. By them, `put` also skips a grain whose edited state has gained an
  `upgrade`, or that was deleted and recreated. `--merge` takes a recreated grain with a higher version for the
  original. It names the other states that have changed.
* A line without its own digests, such as a hand-written one or a copy under another name, is written whole if the grain
  still has the line's `version`. An existing grain needs a version.
* A mask is rejected if it matches no single stored secret, as in a reordered list or a new grain. No digest covers a
  masked secret, so replacing a mask is a conflict if the grain has changed in any way since a `get` without
  `--secrets`.
"""

from collections.abc import Mapping
from decimal import Decimal
from hashlib import blake2b
from typing import Final

import msgspec

from dbgrains.core.grains.context import EditState
from dbgrains.logs.logger import get_logger
from dbgrains.management.member.operator import NAME_LENGTH_MAX
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.repair.json_state.states import states_of
lazy from dbgrains.repair.repair import Repair
lazy from dbgrains.state.access.locked import locked_state

encode_states: Final = msgspec.json.Encoder(decimal_format="number").encode

decode_states: Final = msgspec.json.Decoder(float_hook=Decimal).decode


log = get_logger(__name__)


class ExpectedState(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the command has found in one state, so that the owner can detect a write that has come in between."""

    digest: bytes
    """See `digest_of_stored`. For a map, it covers only the entries that change."""
    new_payload: bytes | None = None
    """The new bytes of a `State`. If the digest still matches, the owner need not convert the JSON again."""


class GrainSkippedError(Exception):
    """A put must not change this grain. The message is the reason, for the operator."""


class PutState(EditState, frozen=True, tag=True):
    """Asks the owner of a grain to apply one line of the file of `dbgrains state put`."""

    states: bytes
    """A JSON object of states. For a map, it has only the entries to add or change."""
    removed: dict[str, list[bytes]]
    """The keys of the entries to remove from each map."""
    version: int | None
    """The version that the grain must have: 0 for a new grain, and None for any."""
    fingerprint: str
    asked_by: str
    expected: dict[str, ExpectedState] = msgspec.field(default_factory=dict)
    compares_states: bool = False
    """True to check the changed states against `expected`, and not the grain's version."""

    async def apply(self, cell: GrainCell, cls: type, grain: GrainBase | None) -> bool | str:
        """Repair the grain, and log who has asked for it.

        Returns whether anything was written, or the reason why the grain was skipped.
        """
        async with locked_state(cell, cls, grain, self.fingerprint) as locked:
            try:
                written_states = await Repair(self, locked, states_of(cls, cell)).apply()
            except GrainSkippedError as reason:
                return str(reason)
        if written_states:
            grain_log = log.bind(kind=self.kind, identity=self.identity, asked_by=self.asked_by[:NAME_LENGTH_MAX])
            grain_log.info("state changed for an operator", states=written_states, version=locked.version)
        return bool(written_states)


def digest_of_stored(payloads: Mapping[bytes, bytes | None], *, is_new: bool) -> bytes:
    """A digest of a state's stored bytes, which the command and the owner both compute to detect a write in between.

    `payloads` has the entries of a map or list, or the value of a `State` under the key `b""`. None means not stored.
    `is_new` distinguishes a grain that does not exist from one that has only defaults.
    """
    return blake2b(msgspec.msgpack.encode([is_new, sorted(payloads.items())]), digest_size=16).digest()


def reason_to_skip(expected: int | None, stored: int) -> str:
    """Empty if a line with the `expected` version may change a grain that has the `stored` one.

    Version 0 means that the grain does not exist. `--force` expects None, which accepts any version.
    """
    if expected is None or expected == stored:
        return ""
    if not stored:
        return "its line has a version, but it is not stored: it was deleted, or this is another database"
    if not expected:
        return "it already exists, and its line has no version"
    return changed_since(expected)


def changed_since(version: int) -> str:
    return f"it has changed since version {version}"


def conflict_in(names: list[str]) -> str:
    """The reason to skip a grain whose edited states are no longer those that were read."""
    return f"conflict: you have edited {' and '.join(names)}, which has changed since its line was read"
