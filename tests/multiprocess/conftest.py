"""The databases that the tests of jobs and workflows run on."""

import pytest

from dbgrains.testing.postgres_server import binaries


@pytest.fixture(params=["redis", "postgres"])
def store(request):
    if request.param == "postgres" and binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    return request.param
