"""Text of users, such as an error that quotes a customer, as one line that shows each of its characters.

Where it is printed as it came, a line break makes a line that the program never wrote, and an escape sign clears the
screen of the terminal. Logs and the command line print through `one_line`.
"""

from __future__ import annotations

import json
import re
from typing import Final

_UNSEEN: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)
"""Control characters, line breaks, changes of the writing direction, and half emojis, which can't be encoded."""


def one_line(text: str) -> str:
    """Return `text` with escapes, as Python writes them, for what steers a terminal or begins a line."""
    return _UNSEEN.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def one_line_of_json(text: str) -> str:
    """Return one line of JSON with escapes, as JSON writes them: its value stays the same."""
    return _UNSEEN.sub(lambda found: json.dumps(found[0])[1:-1], text)
