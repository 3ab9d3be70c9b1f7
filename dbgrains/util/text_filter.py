"""The rule by which operators' filters select rows."""


def contains(text: str, wanted: str) -> bool:
    """Ignores case."""
    return wanted.casefold() in text.casefold()
