"""SignalType: the type that a `workflow.wait` expects."""

from typing import Any

from dbgrains.errors import ConfigError, StorageCorruptError
from dbgrains.state.encoding.codec import StateCodec


class SignalType:
    """Raises ConfigError or TypeError if `value_type` cannot be stored."""

    def __init__(self, name: str, value_type: Any) -> None:
        self.name = name
        self._type_name = value_type.__name__ if isinstance(value_type, type) else str(value_type)
        self._payload_type: Any = tuple[value_type]  # the payload is a tuple of one value
        try:
            self._codec = StateCodec(f"signal {name!r}", self._payload_type)
        except ConfigError as error:
            raise ConfigError(self._without_tuple(error)) from error

    def decode(self, payload: bytes, caller: object) -> object:
        """A validator may raise anything."""
        try:
            return self._codec.decode(payload, caller)[0]
        except StorageCorruptError as error:
            raise StorageCorruptError(self._without_tuple(error)) from error

    def _without_tuple(self, error: Exception) -> str:
        """The codec's message in the application's terms: `bool` for `tuple[bool]`, and `$.by` for `$[0].by`."""
        text = str(error).replace(str(self._payload_type), self._type_name)
        return text.replace(" - at `$[0]`", "").replace(" - at `$[0]", " - at `$")

    @property
    def problem(self) -> str:
        """Describes a signal that does not decode. It omits the error, in which a validator may quote the value."""
        return f"a stored signal {self.name!r} is not a valid {self._type_name}"
