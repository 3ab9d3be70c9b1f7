"""Parsing and validating Redis URLs, and redacting their passwords."""

import ssl
from inspect import signature

import pytest
from redis.asyncio import Redis

from dbgrains.backends.redis.client.url import RedisTarget, parse_deployment
from dbgrains.backends.redis.client.url_options import RedisTls
from dbgrains.config.passwords import without_passwords
from dbgrains.errors import ConfigError, StorageAuthError


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis://localhost", "redis://localhost:6379/0"),
        ("redis://10.0.0.1:7000/3", "redis://10.0.0.1:7000/3"),
        ("redis://h:7000?db=4", "redis://h:7000/4"),
        ("redis://[::1]:7000", "redis://[::1]:7000/0"),
        ("rediss://h", "rediss://h:6379/0"),
        ("unix:///run/redis.sock", "unix:///run/redis.sock"),
        ("unix:///run/a%20b.sock?db=2", "unix:///run/a b.sock"),
        ("valkey://h/2?socket_timeout=5&health_check_interval=30", "redis://h:6379/2"),
        ("VALKEYS://h", "rediss://h:6379/0"),
        ("redis+socket:///run/redis.sock?virtual_host=1", "unix:///run/redis.sock"),
        ("redis://s3cret@h", "redis://***@h:6379/0"),
        ("redis://h?username=user&password=s3cret", "redis://user:***@h:6379/0"),
        pytest.param(
            "rediss://h?ssl_password=s3cret",
            "rediss://h:6379/0",
            marks=pytest.mark.skipif(
                "ssl_password" not in signature(Redis.__init__).parameters, reason="this redis-py has no ssl_password"
            ),
        ),
        ("redis://:s3cret@h", "redis://:***@h:6379/0"),
        ("redis://user:s3cret@h", "redis://user:***@h:6379/0"),
        ("unix://user:s3cret@/run/redis.sock", "unix://user:***@/run/redis.sock"),
    ],
)
def test_url_shows_server_and_hides_password(url: str, shown: str):
    target = RedisTarget.parse(url)

    assert str(target) == shown
    assert "s3cret" not in str(target) + repr(target)


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("http://h", "scheme 'http'"),
        ("h:6379", "got no ://"),
        ("", "got an empty string"),
        ("redis:/user:s3cret@h:6379", "got no ://"),
        ("redis://h:port", "port is not a number"),
        ("redis://h:70000", "port is not a number"),
        ("redis://h:0", "port is not a number"),
        ("redis://::1:6379", "an IPv6 address needs brackets: redis://[::1]:6379"),
        ("redis://[::1", "no host that can be read"),
        ("redis://h/zero", "database that is not a number"),
        ("redis://h/-1", "database that is not a number"),
        ("redis://h?retry=3&timeout=1", "options retry;"),
        ("redis://h?ssl_ca_certs=/ca.pem", "expected rediss://"),
        ("redis://h?ssl=true", "expected rediss://"),
        ("rediss://h?ssl=false", "expected redis://"),
        ("rediss://h?ssl_cert_reqs=", "invalid ssl_cert_reqs"),
        ("rediss://h?ssl_check_hostname=maybe", "invalid ssl_check_hostname"),
        ("rediss://h?ssl_min_version=1", "invalid ssl_min_version"),
        ("rediss://h?ssl_validate_ocsp=true", "options ssl_validate_ocsp"),
        ("unix://", "no socket path"),
        ("unix://run/redis.sock", "expected unix:///path/to/redis.sock"),
    ],
)
def test_invalid_url_is_explained(url: str, problem: str):
    with pytest.raises(ConfigError, match="redis url") as raised:
        RedisTarget.parse(url)

    assert problem in str(raised.value)


@pytest.mark.parametrize("scheme", ["redis", "rediss+cluster", "redis+sentinel"])
@pytest.mark.parametrize("password", ["s3c/ret", "s3c#ret", "s3c?ret", "s3cret\u2100"])
def test_unencoded_password_is_explained_but_hidden(scheme: str, password: str):
    with pytest.raises(ConfigError, match=r"redis url: got .*; expected ") as raised:
        parse_deployment(f"{scheme}://:{password}@h/shop")

    assert "s3c" not in str(raised.value)
    assert "ret" not in str(raised.value)


@pytest.mark.parametrize(
    "url",
    [
        "redis://:pw/s3cret",
        "redis://:pw?s3cret",
        "redis://h/s3cret",
        "redis://h?password=pw&s3cret",
        "s3cret@redis://h",
        "unix://:pw/s3cret@/run/redis.sock",
        "redis+cluster://:s3cret,,h",
        "sentinel://:s3cret@a;sentinel://:s3cret@b",
    ],
)
def test_malformed_url_error_hides_password(url: str):
    with pytest.raises(ConfigError, match="redis url") as raised:
        parse_deployment(url)

    assert "s3cret" not in str(raised.value)


def test_password_given_as_username_is_hidden():
    assert parse_deployment("redis://s3cret@h").username is None
    assert RedisTarget.parse("redis://s3cret@h").without_secrets("no user s3cret") == "no user ***"
    assert without_passwords("redis://s3cret@h redis://h?password=s3cret") == "redis://***@h redis://h?password=***"


@pytest.mark.parametrize(
    ("value", "verifies"),
    [("none", False), ("CERT_NONE", False), ("optional", True), ("CERT_REQUIRED", True), ("required", True)],
)
def test_only_explicit_none_disables_verification(value: str, verifies: bool):
    options = RedisTarget.parse(f"rediss://h?ssl_cert_reqs={value}").options()

    assert (options["ssl_cert_reqs"], options["ssl_check_hostname"]) == ("required" if verifies else "none", verifies)


def test_tls_options_reach_connection():
    query = "ssl_ca_certs=%2Fca.pem&ssl_certfile=/c.pem&ssl_keyfile=/k.pem&ssl_min_version=772&ssl_check_hostname=no"
    options = RedisTarget.parse(f"rediss://h?{query}").options()

    names = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_min_version", "ssl_check_hostname")
    assert [options[name] for name in names] == ["/ca.pem", "/c.pem", "/k.pem", ssl.TLSVersion.TLSv1_3, False]
    with pytest.raises(ConfigError, match="only one of them"):
        RedisTarget.parse(f"rediss://h?{query}", tls=RedisTls())


def test_celery_sentinel_url_is_translated():
    celery = parse_deployment("sentinel://:p;w@a:1/2;sentinel://:p;w@b/2?master_name=shop")

    assert celery == parse_deployment("redis+sentinel://:p;w@a:1,b/shop/2")


def test_url_must_be_string():
    with pytest.raises(TypeError, match="must be str, got NoneType"):
        RedisTarget.parse(None)  # type: ignore[arg-type]


def test_arguments_override_url_undecoded():
    target = RedisTarget.parse("redis://a%40b:p%2Fw@h", username="other", password="100%25")

    assert (target.username, target.password) == ("other", "100%25")
    assert (
        RedisTarget.parse("redis://a%40b:p%2Fw@h").username,
        RedisTarget.parse("redis://a%40b:p%2Fw@h").password,
    ) == (
        "a@b",
        "p/w",
    )


def test_tls_settings_need_tls_url():
    with pytest.raises(ConfigError, match="expected rediss://"):
        RedisTarget.parse("redis://h", tls=RedisTls())

    options = RedisTarget.parse("rediss://h", tls=RedisTls(ca_path="/ca.pem")).options()
    assert options["ssl"] is True
    assert options["ssl_ca_certs"] == "/ca.pem"
    assert options["ssl_check_hostname"] is True


def test_passwords_are_redacted_in_command_line():
    command = "member --redis redis://user:s3@cret@h:6379/0 --other rediss://:s3cret@h --plain redis://h:1"

    assert without_passwords(command) == (
        "member --redis redis://user:***@h:6379/0 --other rediss://:***@h --plain redis://h:1"
    )


def test_password_is_redacted_in_any_string():
    target = RedisTarget.parse("redis://:s3cret@h")

    assert target.without_secrets("AUTH s3cret failed") == "AUTH *** failed"


def test_password_can_be_callable():
    present = iter(["one-secret", "other-secret"])
    target = RedisTarget.parse("redis://h", password=lambda: next(present))

    assert [target.secret() for _ in range(2)] == ["one-secret", "other-secret"]
    with pytest.raises(StorageAuthError, match=r"password of redis://:\*\*\*@h:6379/0 failed: StopIteration"):
        target.secret()
    assert target.without_secrets("AUTH one-secret, AUTH other-secret") == "AUTH ***, AUTH ***", "and asks for none"


def test_surrounding_whitespace_is_ignored():
    assert RedisTarget.parse(" rediss://db:6380/1\n") == RedisTarget.parse("rediss://db:6380/1")
