"""Parsing PostgreSQL connection strings. `tests/integration/backends/postgres/test_url.py` connects with them."""

import random
import traceback
from urllib.parse import unquote, urlsplit

import pytest

from dbgrains import PostgresStateStore, PostgresSubscriberStore, StorageConfigError
from dbgrains.backends.postgres.url import parse_url


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("postgresql://a:s3cret@h1:1,h2:2/shop", "h1:1,h2:2/shop"),
        ("postgresql://a:s3cret@[::1]:5433/shop", "[::1]:5433/shop"),
        ("postgresql://a:s3cret/w#x@y@h/shop?sslmode=require&password=s3cret", "h/shop"),
        ("postgresql://a:s3cret?w@h/shop", "h/shop"),
        ("postgresql:///shop?host=/run/postgresql", "/run/postgresql/shop"),
        ("postgresql+psycopg://a:s3cret@/shop?host=h1:1&host=h2:2", "h1:1,h2:2/shop"),
        ("host=h port=5433 dbname=shop password='s3cret x'", "h:5433/shop"),
        ("postgresql://a:x@s3cret/y?z=1@h/shop", "address not shown; write any @ in the URL's password as %40"),
        ("", ""),  # asyncpg reads PGHOST and the like
    ],
)
def test_messages_omit_password(text: str, place: str):
    url = parse_url(text)

    assert url.location == place
    assert "s3cret" not in repr(url) + repr(PostgresStateStore(text).pool)


@pytest.mark.slow
def test_any_password_is_parsed_or_address_is_hidden():
    draw = random.Random(0)
    for _ in range(5000):
        password = "".join(draw.choices("ab1@/?#:&=[], +", k=draw.randint(1, 8)))
        url = parse_url(f"postgresql://ada:{password}@db:5432/shop?sslmode=require")

        if url.location == "db:5432/shop":
            assert (unquote(urlsplit(url.dsn).password or ""), url.sslmode) == (password, "require")
        else:
            assert url.location.startswith("address not shown"), password
            assert "?" in password, password


def test_at_sign_after_host_is_preserved():
    assert urlsplit(parse_url("postgresql://a:p@h/my@db").dsn).hostname == "h"
    assert urlsplit(parse_url("postgresql://h:5432/shop?user=ada@azure").dsn).hostname == "h"


@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("ssl=true", "require"),
        ("ssl=verify-full&sslmode=prefer", "verify-full"),
        ("ssl=false&sslmode=require", "require"),
        ("channel_binding=prefer", None),
        ("sslmode=require&channel_binding=require&sslrootcert=ca.pem", "verify-full"),
    ],
)
def test_strictest_tls_parameter_applies(query: str, mode: str | None):
    assert parse_url(f"postgres://h/shop?{query}").sslmode == mode


def test_connect_timeout_limits_connecting():
    assert parse_url("postgres://h/shop?connect_timeout=10").options == {"timeout": 10}
    assert parse_url("postgres://h/shop?connect_timeout=0").options == {}


@pytest.mark.parametrize("store", [PostgresStateStore, PostgresSubscriberStore])
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("mysql://a:s3cret@h/shop", "expected postgresql://"),
        ("a:s3cret@h/shop", "expected postgresql://"),
        ("host=h password='s3cret", "expected postgresql://"),
        ("postgresql://a:s3cret", "not a valid URL"),
        ("postgresql://h/shop?password=x&s3cret", "not a valid URL"),
        ("postgresql://h/shop?port=s3cret", "port must be a number"),
        ("postgresql://a:s3cret\ud800@h/shop", "not valid Unicode"),
        (b"postgresql://a:s3cret@h/shop", "type bytes; expected a string"),
        ("postgresql://a:s3cret@h/shop?sslmode=required", "must be one of disable"),
        ("postgresql://a:s3cret@h/shop?sslmode=disable&channel_binding=require", "need TLS"),
        ("postgresql://a:s3cret@h/shop?gssencmode=require", "does not support gssencmode"),
        ("postgresql://a:s3cret@h/shop?connect_timeout=soon", "connect_timeout must be a number"),
    ],
    ids=ascii,
)
def test_bad_dsn_is_rejected_without_quoting(store: type, text: str, reason: str):
    with pytest.raises(StorageConfigError, match=reason) as caught:
        store(text)

    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


def test_sslmode_accepts_underscore():
    assert parse_url("postgresql://db/shop?sslmode=verify_full").sslmode == "verify-full"


@pytest.mark.parametrize(
    ("both", "first", "second"),
    [
        ("postgres://a:p,w@h:1,[::1]/d?ssl=1", "postgres://a:p,w@h:1/d?ssl=1", "postgres://a:p,w@[::1]/d?ssl=1"),
        ("postgres:///d?host=g:1&host=h:2", "postgres:///d?host=g:1", "postgres:///d?host=h:2"),
        ("host=g,/run port=1,2", "host=g port=1", "host=/run port=2"),
        ("host=g,h port=1", "host=g port=1", "host=h port=1"),
    ],
)
def test_each_host_gets_its_own_url(both, first, second):
    assert parse_url(both).host_dsns == (parse_url(first).dsn, parse_url(second).dsn)


def test_ports_must_match_hosts():
    with pytest.raises(StorageConfigError, match="one for each host"):
        parse_url("host=f,g,h port=1,2")
