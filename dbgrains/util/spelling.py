"""Suggests a correction for a misspelled name."""

from collections.abc import Iterable
from difflib import get_close_matches


def did_you_mean(name: object, known: Iterable[str], *, otherwise: str) -> str:
    """The end of an error message: the most similar known name, or `otherwise` if none is similar."""
    similar = get_close_matches(str(name), known, n=1)
    return f"did you mean {similar[0]!r}?" if similar else otherwise
