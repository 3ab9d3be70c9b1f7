"""The encoding of the standard streams."""

from __future__ import annotations

import codecs
import io
import sys


def escape_unencodable_output() -> None:
    """Make stdout escape the characters that its encoding lacks, as stderr does, instead of raising an error."""
    if isinstance(sys.stdout, io.TextIOWrapper) and not is_utf8(sys.stdout):
        sys.stdout.reconfigure(errors="backslashreplace")


def is_utf8(stream: object) -> bool:
    return codecs.lookup(getattr(stream, "encoding", None) or "utf-8").name == "utf-8"
