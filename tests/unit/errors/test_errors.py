"""Errors of the package."""

import re

import pytest

from dbgrains import errors


@pytest.mark.parametrize(
    "cls", [errors.RequestTimeoutError, errors.QueueTimeoutError, errors.OverloadedError, errors.ConnectionLostError]
)
def test_copied_error_keeps_message(cls):
    assert str(cls("the queue was full").again()) == "the queue was full"


def test_documented_hierarchy_matches_bases():
    documented, path = {}, ["DbgrainsError"]
    for indent, name in re.findall(r"^    ([│ ]*)[├└]── (\w+)", errors.__doc__, re.MULTILINE):
        path[len(indent) // 4 + 1 :] = [name]
        documented[name] = path[-2]

    classes = [one for one in vars(errors).values() if isinstance(one, type) and issubclass(one, errors.DbgrainsError)]
    assert documented == {one.__name__: one.__bases__[0].__name__ for one in classes if one is not errors.DbgrainsError}
