"""The exceptions that protobuf raises for malformed bytes."""

from typing import Final

from google.protobuf.message import DecodeError

PARSE_ERRORS: Final = (DecodeError, UnicodeDecodeError, RecursionError)
"""The C extension raises only DecodeError. The pure-Python parser, which Alpine and free-threaded Python get, lets
invalid UTF-8 through, and its older releases do not limit nesting."""
