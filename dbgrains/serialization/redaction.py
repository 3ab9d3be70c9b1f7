"""Removes input values from the validation errors of msgspec and pydantic.

These errors reach logs, and the viewers of runs and jobs, who may not read values. The path and the expected type stay.
Both libraries copy the text of an inner error into their own, so the text is all that there is to work on.
"""

import re
from typing import Final

import msgspec

from dbgrains.errors.failure_text import text_of

NOT_DECLARED: Final = ": expected one of the values that its type declares"

_SCALAR: Final = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|-?\d+|True|False|None)"""

_REPLACEMENTS: Final = (
    # msgspec: an enum, a Literal, or the tag of a Struct
    (re.compile(rf"(Invalid (?:enum )?value) {_SCALAR}(?= - at `|$)", re.MULTILINE), rf"\1{NOT_DECLARED}"),
    # pydantic: the input of any error, then the messages that repeat it
    (re.compile(r", input_value=.*?(?=, input_type=\w+\]$)", re.DOTALL | re.MULTILINE), ""),
    (re.compile(r"Input tag '.*?' (?=found using )", re.DOTALL), "Input tag "),
    (re.compile(r"(invalid timezone|could not interpret byte unit): .*?(?= - at `|$)", re.MULTILINE), r"\1"),
)


def without_values(error: Exception) -> Exception:
    """Return `error`, or a substitute if it quotes its input. The substitute has no cause, which would quote it too."""
    original = text = text_of(error)
    for pattern, replacement in _REPLACEMENTS:
        text = pattern.sub(replacement, text)
    if text == original:
        return error
    return msgspec.ValidationError(text) if isinstance(error, msgspec.ValidationError) else ValueError(text)
