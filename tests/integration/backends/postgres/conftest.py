import pytest

from tests.support.postgres_servers import new_postgres


@pytest.fixture(scope="module")
def server():
    with new_postgres() as server:
        yield server
