"""The encoding and buffering of the standard streams."""

import codecs
import io
import os
import sys


def buffer_stdout() -> None:
    """With PYTHONUNBUFFERED, Python drops the rest of a write that a signal has interrupted. A buffer continues it."""
    out = sys.stdout
    if isinstance(out, io.TextIOWrapper) and isinstance(out.buffer, io.FileIO):
        sys.stdout = os.fdopen(out.fileno(), "w", buffering=1, encoding=out.encoding, errors=out.errors, closefd=False)


def escape_unencodable_output() -> None:
    """Make stdout escape the characters that its encoding lacks, as stderr does, instead of raising an error."""
    if isinstance(sys.stdout, io.TextIOWrapper) and not is_utf8(sys.stdout):
        sys.stdout.reconfigure(errors="backslashreplace")


def is_utf8(stream: object) -> bool:
    return codecs.lookup(getattr(stream, "encoding", None) or "utf-8").name == "utf-8"
