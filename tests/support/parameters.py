"""Which values of a parametrized test run for each change; the others are `thorough`."""

from collections.abc import Iterable
from typing import Any

import pytest


def thorough_after_first(values: Iterable[Any], count: int = 1) -> list[Any]:
    """The values for `parametrize`: the first ones run in `make test`, and the others are thorough.

    A tuple has the values of several parameters.
    """
    return [
        pytest.param(
            *(value if type(value) is tuple else [value]), marks=pytest.mark.thorough if number >= count else ()
        )
        for number, value in enumerate(values)
    ]
