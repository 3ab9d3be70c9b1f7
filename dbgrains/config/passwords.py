"""Masks the passwords of database URLs, for error messages."""

import re
from typing import Final

_PASSWORD_IN_URL: Final = re.compile(r"(://(?:[^\s/@:]*:)?)\S*@")

_PASSWORD_IN_QUERY: Final = re.compile(r"([?&]\w*password=)\S*")


def without_passwords(text: str) -> str:
    """`text` without the passwords of the URLs in it."""
    return _PASSWORD_IN_URL.sub(r"\1***@", _PASSWORD_IN_QUERY.sub(r"\1***", text))
