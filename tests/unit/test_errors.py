"""Errors of the package."""

from __future__ import annotations

import pytest

from dbgrains import errors


@pytest.mark.parametrize(
    "cls", [errors.RequestTimeoutError, errors.QueueTimeoutError, errors.OverloadedError, errors.ConnectionLostError]
)
def test_the_copy_of_an_error_for_another_caller_has_its_text(cls):
    assert str(cls("the queue was full").again()) == "the queue was full"
