"""Attaches data to a JSON document as trailing whitespace, which every JSON decoder ignores.

An array or a scalar has no other place for data that members of earlier releases must not see as part of the value.
JSON has four whitespace characters, so each holds two bits. Compression makes up for that on all but short data.
"""

import zlib
from itertools import product
from typing import Final

_SEPARATOR: Final = b"\r\t\r\t"
"""No JSON string can contain these characters unescaped, and no formatter writes this sequence."""

_DIGITS: Final = b" \t\n\r"

_ENCODED_BYTES: Final = tuple(map(bytes, product(_DIGITS, repeat=4)))

_TO_BASE_4: Final = bytes.maketrans(_DIGITS, b"0123")

_DATA_BYTES_MAX: Final = 64 * 1024 * 1024


def with_trailer(document: bytes, data: bytes) -> bytes:
    return document + _SEPARATOR + b"".join([_ENCODED_BYTES[byte] for byte in zlib.compress(data)])


def trailer_of(document: bytes) -> bytes | None:
    """Return the attached data, or None if there is none. Raises ValueError if it is corrupt."""
    _, separator, digits = document.partition(_SEPARATOR)
    if not separator:
        return None
    decompressor = zlib.decompressobj()
    try:
        compressed = int(digits.translate(_TO_BASE_4), 4).to_bytes(len(digits) // 4)
        data = decompressor.decompress(compressed, _DATA_BYTES_MAX)
    except ValueError, OverflowError, zlib.error:
        raise ValueError("the trailer of the JSON document is corrupt") from None
    if not decompressor.eof:
        raise ValueError(f"the trailer of the JSON document is truncated, or exceeds {_DATA_BYTES_MAX} bytes")
    return data
