"""Pasted connection strings against a real PostgreSQL with TLS and SCRAM passwords."""

import asyncio
import shutil
import subprocess
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import asyncpg
import pytest
import structlog
import trustme

from dbgrains import DbgrainsError, PostgresStateStore
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import free_port

pytestmark = [pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"), pytest.mark.thorough]

PASSWORD = "s3cret/#:[ +@ü&?x"

SESSION = """
SELECT ssl, current_setting('application_name') AS name, current_setting('work_mem') AS work_mem
FROM pg_stat_ssl WHERE pid = pg_backend_pid()
"""


class TcpServer(PostgresServer):
    """A server that also listens on loopback, where it offers TLS and requires a password."""

    port = 0

    def start(self) -> None:
        self.port = free_port()
        authority = trustme.CA()
        self.ca = self._home / "ca.pem"
        authority.cert_pem.write_to_path(self.ca)
        key = self._home / "server.pem"
        authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(key)
        key.chmod(0o600)
        if self.as_user:
            shutil.chown(key, **self.as_user)
        (self._home / "data/pg_hba.conf").write_text("local all all trust\nhost all all 127.0.0.1/32 scram-sha-256\n")
        settings = f"-p {self.port} -k {self._home} -h 127.0.0.1 -l -c ssl_cert_file={key} -c ssl_key_file={key} -F"
        self._run("pg_ctl", "-D", "data", "-o", settings, "-l", "log", "-w", "start")


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    async def create_role(dsn: str) -> None:
        admin = await asyncpg.connect(dsn)
        await admin.execute(f"CREATE ROLE ada SUPERUSER LOGIN PASSWORD '{PASSWORD}'")
        await admin.close()

    with TcpServer() as server:
        asyncio.run(create_role(f"{server.dsn}&port={server.port}"))
        at = f"@localhost:{server.port}/postgres"
        yield SimpleNamespace(
            port=server.port, ca=server.ca, raw=f"ada:{PASSWORD}{at}", url=f"ada:{quote(PASSWORD, '')}{at}"
        )


async def session_of(text: str, **options: Any) -> dict[str, Any]:
    pool = PostgresStateStore(text, **options).pool
    try:
        async with pool.connection() as connection:
            return dict(await connection.fetchrow(SESSION))
    finally:
        await pool.close()


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("postgres://{url}?sslmode=require", {"ssl": True}),
        ("postgresql://{raw}?sslmode=disable", {"ssl": False}),
        ("postgresql+asyncpg://{raw}?ssl=require&prepared_statement_cache_size=0", {"ssl": True}),
        ("postgresql+psycopg://{url}?ssl=true&connect_timeout=10&keepalives=1&gssencmode=disable", {"ssl": True}),
        ("postgresql://{url}?sslmode=require&channel_binding=require&sslrootcert={ca}", {"ssl": True}),
        ("postgresql://{url}?application_name=a@b&options=-c%20work_mem%3D7MB", {"name": "a@b", "work_mem": "7MB"}),
        (f"host=localhost port={{port}} user=ada password='{PASSWORD}' dbname=postgres sslmode=require", {"ssl": True}),
    ],
)
async def test_pasted_connection_string_connects(server: Any, template: str, expected: dict[str, Any]):
    session = await session_of(template.format(**vars(server)))

    assert {key: session[key] for key in expected} == expected


@pytest.mark.parametrize("query", ["sslmode=require&channel_binding=require", "sslrootcert=system"])
async def test_system_bundle_verifies_server(server: Any, query: str, tmp_path: Path, monkeypatch: Any):
    url = f"postgresql://{server.url}?{query}"
    monkeypatch.setenv("SSL_CERT_FILE", str(server.ca))
    assert (await session_of(url))["ssl"]
    with pytest.raises(DbgrainsError, match="certificate was not accepted"):
        await session_of(url.replace("@localhost", "@127.0.0.1"))

    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other.pem"))
    with pytest.raises(DbgrainsError, match="certificate was not accepted"):
        await session_of(url)


async def test_weakening_option_is_logged(server: Any):
    with structlog.testing.capture_logs() as logs:
        assert not (await session_of(f"postgresql://{server.url}?sslmode=require", ssl=False))["ssl"]

    assert [line["sslmode"] for line in logs if "stricter" in line["event"]] == ["require"]
    assert "s3cret" not in str(logs)


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("postgresql://ada:s3cret@localhost:{port}/postgres", "password authentication failed"),
        ("postgresql://{raw}_missing", "does not exist"),
        ("postgresql://{raw}?sslmod=require", 'unrecognized configuration parameter "sslmod"'),
        ("postgresql://{raw}?sslmode=verify-full&sslrootcert=/missing.pem", "file in sslrootcert= does not exist"),
    ],
)
async def test_error_names_cause_but_not_password(server: Any, template: str, reason: str):
    with pytest.raises(DbgrainsError, match=reason) as caught:
        await session_of(template.format(**vars(server)))

    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--postgres", "postgresql+asyncpg://{raw}?ssl=require"], "has no data for cluster"),
        (["--postgres", "postgresql://{raw}_missing"], "does not exist"),
        (["postgresql://{raw}"], "unexpected extra argument"),
        (["--timeout=postgresql://{raw}"], "Invalid value"),
        (["--redis", "postgresql://{raw}"], "redis"),
    ],
)
def test_cli_hides_password(server: Any, tmp_path: Path, arguments: list[str], reason: str):
    command = [sys.executable, "-m", "dbgrains", "export", "--cluster", "shop", "--out", str(tmp_path / "export")]
    command += [argument.format(**vars(server)) for argument in arguments]

    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert reason in done.stderr
    assert "s3cret" not in done.stdout + done.stderr
