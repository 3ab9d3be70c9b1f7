"""SignalType: the type that a `workflow.wait` expects."""

from __future__ import annotations

from typing import Any

from dbgrains.state.encoding.codec import StateCodec


class SignalType:
    """Raises ConfigError or TypeError if `value_type` cannot be stored."""

    def __init__(self, name: str, value_type: Any) -> None:
        self.name, self._value_type = name, value_type
        self._codec = StateCodec(f"signal {name!r}", tuple[value_type])  # the payload is a tuple of one value

    def decode(self, payload: bytes, caller: object) -> object:
        """A validator may raise anything."""
        return self._codec.decode(payload, caller)[0]

    @property
    def problem(self) -> str:
        """Describes a signal that does not decode. It omits the error, in which a validator may quote the value."""
        expected = self._value_type.__name__ if isinstance(self._value_type, type) else self._value_type
        return f"a stored signal {self.name!r} is not a valid {expected}"
