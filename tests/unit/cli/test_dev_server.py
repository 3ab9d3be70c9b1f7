"""The Redis of `dbgrains run --dev`, and its data directory."""

import pytest
from redis.asyncio import Redis

from dbgrains.cli.commands.run_command import dev_server
from dbgrains.errors import ConfigError
from dbgrains.testing.redis_server import free_port


@pytest.fixture
def url():
    return f"redis://127.0.0.1:{free_port()}"


async def count_visit(url, data_dir):
    async with dev_server(url, data_dir), Redis.from_url(url) as redis:
        return await redis.incr("visits")


@pytest.mark.parametrize("name", ["new/data", 'my "dätä"\\\nport 0'])
async def test_data_dir_outlives_server(url, tmp_path, name):
    assert [await count_visit(url, tmp_path / name) for _ in range(2)] == [1, 2]
    assert any((tmp_path / name).iterdir())


async def test_data_is_temporary_by_default(url):
    assert [await count_visit(url, None) for _ in range(2)] == [1, 1]


async def test_running_server_is_shared(url):
    async with dev_server(url, None):
        assert [await count_visit(url, None) for _ in range(2)] == [1, 2]


async def test_data_dir_needs_its_own_server(url, tmp_path):
    async with dev_server(url, None):
        with pytest.raises(ConfigError, match="omit --data-dir"):
            await count_visit(url, tmp_path)


async def test_file_is_rejected_as_data_dir(url, tmp_path):
    (tmp_path / "file").touch()

    with pytest.raises(ConfigError, match="choose a writable directory"):
        await count_visit(url, tmp_path / "file")
