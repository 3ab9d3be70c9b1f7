"""Escapes untrusted text for logs and terminals.

A raw line break could forge a log line, and an escape sequence could control the terminal. Logs and the CLI therefore
print through `one_line`.
"""

import json
import re
from typing import Final

_UNPRINTABLE: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)
"""Control characters, line separators, bidirectional controls, and lone surrogates, which cannot be encoded."""


def one_line(text: str) -> str:
    """Replace control characters and line breaks with Python escapes."""
    return _UNPRINTABLE.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def escape_surrogates(text: str) -> str:
    """Replace lone surrogates, such as half of an emoji, with Python escapes. UTF-8 cannot encode them."""
    return text.encode("utf-8", "backslashreplace").decode()


def one_line_of_json(text: str) -> str:
    """Replace the same characters in one line of JSON with JSON escapes, which keeps its value."""
    return _UNPRINTABLE.sub(lambda found: json.dumps(found[0])[1:-1], text)
