"""InvalidJsonError, and the checks of an operator's JSON that need no type."""

from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Final, NamedTuple

from dbgrains.util.spelling import did_you_mean

EXACT_INT_MAX: Final = 2**53
"""Tools such as jq round larger ints."""

NAMES_LISTED_MAX: Final = 20

MISTAKES_MAX: Final = 1000
"""The validation stops after this many."""

USE_EXPORT: Final = "Change it in several steps, or copy it with `dbgrains export` and `dbgrains import`"

_FLOAT_MAX: Final = 2**1023


class Mistake(NamedTuple):
    path: str
    """Such as `data.lines[2].price`."""
    reason: str
    """Never quotes a value, which may be a secret."""


class InvalidJsonError(ValueError):
    def __init__(self, mistakes: Sequence[Mistake]) -> None:
        super().__init__("; ".join(f"{path}: {reason}" for path, reason in mistakes))
        self.mistakes = mistakes

    @classmethod
    def at(cls, path: str, reason: str) -> InvalidJsonError:
        return cls([Mistake(path, reason)])


class Mistakes:
    """Collects the InvalidJsonError of each `with` block, so that an operator sees all mistakes at once.

    Raises them as soon as it has `MISTAKES_MAX`.
    """

    def __init__(self) -> None:
        self._found: list[Mistake] = []

    def __enter__(self) -> None:
        pass

    def __exit__(self, _cls: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, InvalidJsonError):
            self._extend(error.mistakes)
        return isinstance(error, InvalidJsonError)

    def add(self, path: str, reason: str) -> None:
        self._extend([Mistake(path, reason)])

    def _extend(self, mistakes: Sequence[Mistake]) -> None:
        self._found += mistakes
        if len(self._found) >= MISTAKES_MAX:
            self.raise_all()

    def raise_all(self) -> None:
        if self._found:
            raise InvalidJsonError(self._found)


def unknown_name(name: object, known: Iterable[str], what: str, advice: str = "") -> str:
    """The reason for a name that is not `what`, such as "a field of Ticket". `advice` is for one that is no typo."""
    known = list(known)
    hint = did_you_mean(name, known, otherwise=f"it has {', '.join(known[:NAMES_LISTED_MAX])}{advice}")
    return f"this is not {what}; {hint}"


def check_not_rounded(given: object, stored: Sequence[object], path: str) -> None:
    """Raise InvalidJsonError if `given` has a number that is one of the `stored` ints after a trip through a float."""
    if not (stored_ints := {number for number in _large_numbers(list(stored)) if -_FLOAT_MAX < number < _FLOAT_MAX}):
        return
    rounded = {Decimal(repr(float(stored_int))) for stored_int in stored_ints}
    if any(number in rounded and number not in stored_ints for number in _large_numbers(given)):
        reason = "a tool seems to have rounded a large integer, as jq does before 1.7. Edit the file with another one"
        raise InvalidJsonError.at(path, reason)


def _large_numbers(value: object) -> Iterator[int | Decimal]:
    pending = [value]
    for item in pending:  # grows during the loop
        if type(item) is dict:
            pending += item.values()
        elif type(item) is list or type(item) is tuple:
            pending += item
        elif (type(item) is int or type(item) is Decimal) and not -EXACT_INT_MAX <= item <= EXACT_INT_MAX:
            yield item
