"""Inputs on which a parser has raised an undocumented error."""

import pytest

from dbgrains.backends.redis.client.url import parse_deployment
from dbgrains.errors import ConfigError, StorageCorruptError
from dbgrains.jobs.queue.store import StoredReminder
from dbgrains.json_api.method import ArgumentsError, to_json
from tests.long.fuzz.targets import METHODS, ORDER, RUNS


def test_huge_database_number_is_rejected():
    with pytest.raises(ConfigError, match="database"):
        parse_deployment("redis://localhost/" + "9" * 5000)


def test_non_utf8_sentinel_url_is_rejected():
    with pytest.raises(ConfigError, match="not valid Unicode"):
        parse_deployment("sentinel://localhost?master_name=shop&password=\udcff")


def test_deeply_nested_job_is_unreadable():
    stored = StoredReminder("cart/ada", "tick", version=1, due_us=0, plan='{"new":' + "[" * 100_000)

    plan, progress = stored.read()

    assert not plan.method
    assert "can't read it" in progress.error


@pytest.mark.parametrize("content", [b"\x90", b"\x80", b"\x00"], ids=["list", "dict", "int"])
def test_malformed_extension_is_corrupt(content):
    with pytest.raises(StorageCorruptError, match="extension 3"):
        RUNS.decode(b"\xd4\x03" + content)


def test_key_beyond_64_bits_is_caller_error():
    body = to_json({"order": ORDER}).replace(b'{"1":0.5}', b'{"%d":0.5}' % 2**64)

    with pytest.raises(ArgumentsError, match=r"weights.*64 bits"):
        METHODS[b"place"].call(body, caller=None)
