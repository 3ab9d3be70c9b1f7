"""Explains why a stored value does not load, without revealing that value."""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final

from dbgrains.errors.failure_text import text_of
from dbgrains.serialization.models import NOT_SET

ERROR_LENGTH_MAX: Final = 300

_QUOTED_LENGTH_MIN: Final = 3

_WORD: Final = re.compile(r"[^\W_]+")


def reason_of(
    error: BaseException, stored: bytes, parse: Callable[[bytes], object], field_keys: Collection[str] | None = None
) -> str:
    """The message of a decoding error, without the stored values that a validator or upgrade function has quoted.

    With the `field_keys` of the type, it also has no other stored key, such as one of a dict.
    """
    error = innermost(error)
    try:
        plain = parse(stored)
    except ValueError, TypeError:
        plain = stored
    (reason,) = without_quoted_values([text_of(error) or type(error).__name__], plain, field_keys)
    return reason


def without_quoted_values(
    messages: Sequence[str], plain: object, field_keys: Collection[str] | None = None
) -> list[str]:
    """Mask the parts of `plain` in each message, and shorten it to one line. Walks `plain` only once."""
    words = {word for message in messages for word in _WORD.findall(message.lower())}
    secrets = [text for text in set(_texts_in(plain, field_keys)) if words.issuperset(_WORD.findall(text.lower()))]
    masked = {message: " ".join(_masked(message, secrets).split())[:ERROR_LENGTH_MAX] for message in set(messages)}
    return [masked[message] for message in messages]


def innermost(error: BaseException) -> BaseException:
    """The cause whose message the others only wrap."""
    while error.__cause__ is not None and text_of(error.__cause__) in text_of(error):
        error = error.__cause__
    return error


def _masked(text: str, secrets: Collection[str]) -> str:
    """Replace each secret that `text` has as a whole word. A validator may have changed its case."""
    lowered = text.lower()
    quoted = [text for text in secrets if len(text) >= _QUOTED_LENGTH_MIN and text.lower() in lowered]
    for secret in sorted(quoted, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", "***", text, flags=re.IGNORECASE)
    return text


def _texts_in(plain: object, field_keys: Collection[str] | None) -> Iterator[str]:
    """Each text by which an error message might quote a part of the stored data `plain`.

    The keys of a dict count as data too, if `field_keys` is given and does not have them.
    """
    pending = [plain]
    for item in pending:  # grows during the loop
        if isinstance(item, dict):
            pending += () if field_keys is None else item.keys() - field_keys
            pending += [value for key, value in item.items() if key != NOT_SET]  # a model's list of unset fields
        elif isinstance(item, list):
            pending += item
        elif item is not None:
            with suppress(ValueError):  # an int with too many digits, which no message can quote either
                yield repr(item)
                yield item.decode(errors="replace") if isinstance(item, bytes) else str(item)
