"""ValueConverter: converts the bytes of one value, entry or item to JSON, and JSON to the bytes that replace them."""

import re
from collections.abc import Hashable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import msgspec

from dbgrains.errors import StorageUnavailableError
from dbgrains.migration.load_errors import innermost, reason_of, without_quoted_values
from dbgrains.repair.json_state.from_json import from_json
from dbgrains.repair.json_state.mistakes import InvalidJsonError, Mistake
from dbgrains.repair.json_state.positions import UNTYPED, Position, position_of
from dbgrains.repair.json_state.to_json import ABSENT, Json, comparison_key, mask_count, to_json
from dbgrains.serialization.deep_values import LEVELS_MAX, extra_frames, new_levels_max
from dbgrains.serialization.defaults import DIGESTED
from dbgrains.serialization.nesting import DEPTH_MAX, PAST_THE_LIMIT, TOO_DEEP, depth_of, is_past_the_limit
from dbgrains.serialization.nodes import MismatchError
from dbgrains.serialization.written_keys import with_written_keys
from dbgrains.state.access.declared import DeclaredState, DeclaredValue
from dbgrains.state.encoding.versioned import split_version

_VERSION, _VALUE = "$version", "$value"

_PYDANTIC_MISTAKE: Final = re.compile(r"(?:\n(\S.*))?\n  (.*)")
"""A field and its message, in the format of `error_text`."""

_OUT_OF_STACK: Final = re.compile("maximum recursion depth|Stack overflow|Recursion error|it is nested too deeply")
"""How Python, pydantic and the codec report a value that is too deep for them."""


@dataclass(eq=False)
class Value:
    """A value, entry or item that is stored, or is going to be."""

    position: Position
    payload: bytes | None
    """None for a default, which is not stored."""
    plain: Any
    """The dicts, lists and scalars that its MessagePack decodes to without a class."""
    error: str = ""
    """The reason why it does not load."""
    old_version: int = 0
    """The version of `plain`, if its upgrade has failed. The JSON names it, because a put must run that upgrade."""
    round_trips: bool = False
    """True if loading and saving it gives the same bytes, so that it has no unknown fields."""

    @cached_property
    def unmasked(self) -> Json:
        """The JSON with its secrets. Most values have none, and then need no second conversion."""
        return self._json(masks=False) if mask_count(self.masked) else self.masked

    @cached_property
    def masked(self) -> Json:
        return self._json(masks=True)

    @cached_property
    def comparison_keys(self) -> set[Hashable]:
        """The `comparison_key` of the masked and of the unmasked JSON. A file may have either for this value."""
        if self.plain is ABSENT:
            return set()
        if self.masked is self.unmasked:
            return {comparison_key(self.masked)}
        return {comparison_key(self.masked), comparison_key(self.unmasked)}

    @property
    def exists(self) -> bool:
        return self.plain is not ABSENT

    def _json(self, *, masks: bool) -> Json:
        if self.plain is ABSENT:
            return ABSENT
        found = to_json(self.position, self.plain, masks=masks)
        return {_VERSION: self.old_version, _VALUE: found} if self.old_version else found


NO_VALUE: Final = Value(UNTYPED, None, ABSENT)
"""What a new grain, entry or item has before a put."""


class ValueConverter:
    """`caller` is the cluster or activation on whose behalf the grain references in the values would call."""

    def __init__(self, state: DeclaredState, caller: object) -> None:
        self._state, self._caller = state, caller

    @cached_property
    def position(self) -> Position:
        return position_of(self._state.codec.node)

    @cached_property
    def default(self) -> Value:
        """The value of a `State` that is not stored. `NO_VALUE` if that differs each time."""
        state = self._state
        assert isinstance(state, DeclaredValue)
        if state.default_factory is not None and DIGESTED.of_factory(state.default_factory).is_generated:
            return NO_VALUE
        return self._unstored(state.new_default())

    def masked_json_of(self, loaded: object) -> Json:
        """For an object of the application. None if it cannot be encoded."""
        with extra_frames():
            return None if (value := self._unstored(loaded)) is NO_VALUE else value.masked

    def is_valid(self, payload: bytes) -> bool:
        """True if the bytes of a `State` load, and fit its indexes."""
        assert isinstance(self._state, DeclaredValue)
        try:
            self._state.check_indexable(self._state.codec.decode(payload, self._caller))
        except Exception:  # noqa: BLE001 - a validator may raise anything
            return False
        return True

    def _unstored(self, loaded: object) -> Value:
        """`NO_VALUE` if the object cannot be encoded."""
        if loaded is None:
            return Value(self.position, None, None)
        packed = self._state.codec.pack(loaded)
        return NO_VALUE if packed is None else Value(self.position, None, self._plain_of(packed))

    def read(self, payload: bytes) -> Value:
        """The value to show for stored bytes. If they do not load, it has their raw content and an `error`."""
        try:
            saved_again = self._load_and_save(payload)
            if saved_again == payload:
                return Value(self.position, payload, self._plain_of(payload), round_trips=True)
            return Value(self.position, payload, self._plain_of_outdated(payload, saved_again))
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            return self._unloadable(payload, error)

    def _plain_of_outdated(self, payload: bytes, saved_again: bytes) -> Any:
        """The data to show for bytes that change when the class loads and saves them, as after gaining a field.

        That is what the grain sees, plus the stored fields that the class lacks, so that a put can preserve them.
        """
        was_upgraded = _version_of(saved_again) != _version_of(payload)
        if was_upgraded:  # the upgrade function has decided on all old fields
            return self._plain_of(saved_again)
        if self._load_and_save(payload) != saved_again:  # loading generates something, such as an id: do not show it
            return self._plain_of(payload)
        return _with_unknown_fields(self.position, self._plain_of(saved_again), self._plain_of(payload))

    def replace(self, stored: Value, given: Json, path: str) -> Value:
        """Validate and encode the operator's JSON for a value. Raises InvalidJsonError, whose paths start at `path`.

        Returns `stored` itself if the JSON does not change it. So an invalid stored value that was not edited does not
        block the repair of the rest of its grain.
        """
        if stored.exists and comparison_key(given) in stored.comparison_keys:
            return stored
        self._check_version(stored, path)
        version, given = self._split_version(given)
        plain = from_json(self.position, given, stored.plain, path)  # fills the masks with the stored secrets
        payload = self._encode(plain, version, stored, path)
        may_have_unknown_fields = stored.payload is not None and not stored.round_trips
        if may_have_unknown_fields and version == self._state.version:  # an upgrade drops them
            payload = self._keep_unknown_fields(payload, plain, stored)
        new = Value(self.position, payload, self._plain_of(payload))
        # Validation may have normalized the edit away, as when a validator turns "ADA" back into the stored "ada".
        return stored if stored.exists and are_equal(new.unmasked, stored.unmasked) else new

    def _load_and_save(self, payload: bytes) -> bytes:
        codec = self._state.codec
        return codec.pack(codec.decode(payload, self._caller)) or payload

    def _plain_of(self, payload: bytes) -> Any:
        """Decode bytes to dicts, lists and scalars, without validation. If that fails, wrap them as they are."""
        codec = self._state.codec
        with suppress(ValueError, TypeError, RecursionError):  # it is damaged, or has objects as keys
            plain = codec.unpack_plain(payload)
            if len(payload) <= LEVELS_MAX or depth_of(plain, LEVELS_MAX + 1) <= LEVELS_MAX:
                return with_written_keys(codec.node, plain)
        _, body = split_version(payload)
        return msgspec.Raw(body)

    def _unloadable(self, payload: bytes, error: Exception) -> Value:
        """The raw content of bytes that do not load, with the reason, so that an operator can correct it."""
        version, reason = _version_of(payload), reason_of(error, payload, self._plain_of)
        needs_upgrade = any(from_version >= version for from_version in self._state.upgrades)
        if not needs_upgrade:
            return Value(self.position, payload, self._plain_of(payload), reason)
        reason = f"its upgrade from version {version} fails with {type(error.__cause__ or error).__name__}: {reason}"
        return Value(self.position, payload, self._plain_of(payload), reason, old_version=version)

    def _check_version(self, stored: Value, path: str) -> None:
        """Only newer code may replace a value of a newer version."""
        try:
            self._state.codec.check_known(_version_of(stored.payload or b""))
        except StorageUnavailableError as error:
            raise InvalidJsonError.at(path, str(error)) from None

    def _split_version(self, given: Json) -> tuple[int, Json]:
        """Split `{"$version": 1, "$value": x}` into 1 and x. Any other JSON has the current version.

        `get` prints that wrapper for a value whose upgrade fails.
        """
        current = self._state.version
        if type(given) is dict and given.keys() == {_VERSION, _VALUE} and given[_VERSION] in range(1, current):
            return int(given[_VERSION]), given[_VALUE]
        return current, given

    def _encode(self, plain: Any, version: int, stored: Value, path: str) -> bytes:
        """Let the class load and save `plain`, which validates and upgrades it.

        A value may keep the depth that it is stored with. A deeper one must be within the limit on nesting, and must
        load and save with the stack that a grain has.
        """
        state, codec = self._state, self._state.codec
        depth = depth_of(plain, LEVELS_MAX + 1)
        is_deeper = depth > DEPTH_MAX and depth > depth_of(stored.plain, depth)
        if is_deeper and depth > new_levels_max():
            raise InvalidJsonError.at(path, TOO_DEEP)
        try:
            given = codec.pack_plain(plain, version)
            with extra_frames(0) if is_deeper else nullcontext():
                value = codec.decode(given, self._caller)
                payload, loaded = codec.encode_and_load(value, self._caller, bytes_max=len(stored.payload or b""))
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            raise InvalidJsonError(_mistakes_in(error, plain, path)) from None
        if is_deeper and is_past_the_limit(codec.node, value):
            raise InvalidJsonError.at(path, PAST_THE_LIMIT)
        try:
            if isinstance(state, DeclaredValue):
                state.check_indexable(loaded)
        except ValueError as error:
            raise InvalidJsonError.at(path, str(error)) from None
        return payload

    def _keep_unknown_fields(self, payload: bytes, given_plain: Any, stored: Value) -> bytes:
        """Add the stored fields that the class lacks to the new `payload`. Newer code may still need them.

        The codec restores them as in a normal save. It cannot recognize an edited item of a list, so the fields of
        such items come from `given_plain`, where they still have their indexes.
        """
        codec = self._state.codec
        payload = codec.with_unknown_fields(payload, stored.payload or b"") or payload
        if stored.old_version:
            return payload
        known = self._plain_of(payload)
        complete = _with_unknown_fields(self.position, known, given_plain)
        return payload if complete == known else codec.pack_plain(complete, self._state.version)


def are_equal(one: Json, other: Json) -> bool:
    """For JSON that was converted from plain forms. Python's own comparison is faster, but takes 1 for true."""
    return one == other and comparison_key(one) == comparison_key(other)


def _version_of(payload: bytes) -> int:
    version, _ = split_version(payload)
    return version


def _with_unknown_fields(position: Position, loaded: Any, source: Any) -> Any:
    """Copy `loaded`, which a class has read from `source`, and add the fields that the class has ignored, at any depth.

    For a class with only the field `a`, `{"a": 1}` and the source `{"a": "1", "b": 2}` give `{"a": 1, "b": 2}`.
    """
    if type(loaded) is type(source) is dict and (fields := position.fields(loaded)) is not None:
        known = {key: _with_unknown_fields(fields.position(key), item, source.get(key)) for key, item in loaded.items()}
        return known | {key: item for key, item in source.items() if key not in known and fields.ignores(key)}
    is_same_list = type(loaded) is type(source) is list and len(loaded) == len(source) and not position.is_set
    if is_same_list and (positions := position.items(len(loaded))) is not None:
        return list(map(_with_unknown_fields, positions, loaded, source))
    return loaded


def _mistakes_in(error: BaseException, plain: object, path: str) -> list[Mistake]:
    """Split a validation error by field. Pydantic lists all mistakes, and msgspec only the first."""
    mismatch = MismatchError(innermost(error))
    by_field = _PYDANTIC_MISTAKE.findall(mismatch.text) or [("", mismatch.text or type(error).__name__)]
    if any(_OUT_OF_STACK.search(text) for _, text in by_field):
        return [Mistake(path, TOO_DEEP)]
    reasons = without_quoted_values([text for _, text in by_field], plain)
    return [
        Mistake(path + mismatch.path + (field and f".{field}"), reason)
        for (field, _), reason in zip(by_field, reasons, strict=True)
    ]
