"""Decodes the records that dbgrains stores for itself, such as journal entries."""

import msgspec

from dbgrains.errors import StorageCorruptError


def decode_stored[T](decoder: msgspec.msgpack.Decoder[T] | msgspec.json.Decoder[T], data: bytes, what: str) -> T:
    """Raises StorageCorruptError, which names the record as `what`, if it is damaged."""
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, ValueError, OverflowError, RecursionError) as error:
        raise StorageCorruptError(f"{what} is damaged: {error}. Restore it from a backup") from error
