"""URLs of Sentinels and of a Redis Cluster."""

from unittest.mock import AsyncMock

import pytest
import redis

from dbgrains.backends.redis.client.connection import connection_to
from dbgrains.backends.redis.client.opening import client_for
from dbgrains.backends.redis.client.url import ClusterNodes, SingleServer, WatchedPrimary, parse_deployment
from dbgrains.backends.redis.client.url_options import RedisTls
from dbgrains.errors import ConfigError


def test_single_server_url():
    found = parse_deployment("redis://user:s3cret@h:7000/3")

    assert isinstance(found, SingleServer)
    assert str(found) == "redis://user:***@h:7000/3"


def test_sentinel_url():
    found = parse_deployment("redis+sentinel://user:s3cret@a,b:7000,[::1]:7001/shop/2", sentinel_password="0ther")

    assert isinstance(found, WatchedPrimary)
    assert found.name == "shop"
    assert [(s.host, s.port, s.db) for s in found.sentinels] == [("a", 26379, 0), ("b", 7000, 0), ("::1", 7001, 0)]
    assert {(s.username, s.password) for s in found.sentinels} == {(None, "0ther")}
    primary = found.at("10.0.0.1", 6379)
    assert (primary.host, primary.db, primary.username, primary.password) == ("10.0.0.1", 2, "user", "s3cret")
    assert "s3cret" not in str(found) + repr(found)
    assert "0ther" not in str(found) + repr(found)


def test_cluster_url():
    found = parse_deployment("rediss+cluster://:s3cret@a,b:7000", tls=RedisTls(ca_path="/ca.pem"))

    assert isinstance(found, ClusterNodes)
    assert [(seed.host, seed.port) for seed in found.seeds] == [("a", 6379), ("b", 7000)]
    assert found.at("c", 1).tls == RedisTls(ca_path="/ca.pem")
    assert "s3cret" not in str(found) + repr(found)


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("redis+sentinel://a,b", "no name of a primary"),
        ("redis+sentinel://a,,b/shop", "an empty host"),
        ("redis+sentinel:///shop", "an empty host"),
        ("redis+sentinel://a/shop/zero", "database that is not a number"),
        ("redis+cluster://a/1", "only database 0"),
        ("redis+cluster://a:port", "port is not a number"),
        ("redis+cluster://a,[::1", "no host that can be read"),
        ("http+cluster://a", "scheme 'http'"),
        ("redis+other://a", r"scheme 'redis+other'"),
        ("redis+cluster://a?retry=1", "options retry"),
    ],
)
def test_invalid_url_is_explained(url: str, problem: str):
    with pytest.raises(ConfigError, match="redis url") as raised:
        parse_deployment(url)

    assert problem in str(raised.value)


def test_sentinel_credentials_need_sentinels():
    with pytest.raises(ConfigError, match=r"expected redis\+sentinel"):
        parse_deployment("redis://h", sentinel_password="x")


def test_url_must_be_string():
    with pytest.raises(TypeError, match="must be str, got NoneType"):
        parse_deployment(None)  # type: ignore[arg-type]


@pytest.mark.parametrize("url", ["redis+sentinel://a/shop", "redis+cluster://a"])
def test_factory_needs_single_server(url: str):
    deployment = parse_deployment(url)

    def factory() -> object:
        raise AssertionError("not called")

    with pytest.raises(ConfigError, match="client_factory"):
        client_for(deployment, timeout_s=1, needed="", connections=1, factory=factory)  # type: ignore[arg-type]


async def test_connection_never_retries():
    found = parse_deployment("redis://h")
    assert isinstance(found, SingleServer)
    retry = connection_to(found.target, 1.0).connection_pool.connection_kwargs["retry"]
    command = AsyncMock(side_effect=redis.ConnectionError)

    with pytest.raises(redis.ConnectionError):
        await retry.call_with_retry(command, AsyncMock())

    assert command.await_count == 1
