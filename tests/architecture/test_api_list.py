"""`public_api.txt` lists the documented API, so that no name changes by accident."""

import pytest

from tests.architecture.api_list import ADVICE, FILE, current_api, read
from tests.architecture.source import listed


@pytest.fixture(scope="module")  # before the fixtures that patch the package
def current():
    return current_api(read(FILE))


def test_list_is_current(current):
    changed = sorted({name for name, _ in current.items() ^ read(FILE).items()})

    assert not changed, listed(ADVICE, changed)
