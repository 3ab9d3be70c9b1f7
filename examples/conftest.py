"""Checks for `pytest examples`. Each example's tests also run without this file."""

from collections.abc import Iterator

import pytest

from tests.support.check_warnings import no_check_warnings


@pytest.fixture(autouse=True)
def _no_check_warnings() -> Iterator[None]:
    with no_check_warnings():
        yield
