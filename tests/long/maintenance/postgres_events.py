"""The manual's procedures for PostgreSQL. Each function starts its own servers, and returns what callers have observed.

The clusters have no Redis, so their leases depend on PostgreSQL too.
"""

import asyncio
import shutil
from asyncio import to_thread
from pathlib import Path

import asyncpg

from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import free_port
from tests.conformance.backends.postgres.pgbouncer import running_pgbouncer
from tests.long.maintenance.certificates import certificates
from tests.long.maintenance.service import running
from tests.support.postgres_standby import PostgresPair, Server

OUTAGE_S = 4.0
"""With the time to stop and start a server, this is just below the five seconds that calls wait."""

NEWER_BINARIES = Path(".matrix/postgres/bin").absolute()
"""The Makefile installs PostgreSQL 18 there."""

DISCONNECT = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'dbgrains'"
"""Only a new connection logs in, and sees the certificate."""


async def restart():
    async def procedure():
        await to_thread(server.stop)
        await asyncio.sleep(OUTAGE_S)
        await to_thread(server.start)

    with Server() as server:
        async with running(postgres=server.url) as service:
            return await service.observe(procedure())


async def switchover():
    async def procedure():
        await to_thread(pair.primary.stop)  # a clean shutdown sends all commits to the standby
        await asyncio.sleep(OUTAGE_S / 2)
        await to_thread(pair.promote)

    with PostgresPair(synchronous=False) as pair:
        async with running(postgres=pair.url) as service:
            return await service.observe(procedure())


class UpgradedServer(Server):
    _is_upgraded = False

    def upgrade(self):
        """Stop the server, and convert its data for `NEWER_BINARIES`."""
        checksums = "--data-checksums" if self.sql("SHOW data_checksums") == "on" else "--no-data-checksums"
        self._run(NEWER_BINARIES / "initdb", "-D", "upgraded", "-U", "postgres", "-A", "trust", "-N", checksums)
        self.stop()
        options = ["-b", binaries(), "-d", "data", "-D", "upgraded", "-p", str(free_port()), "-P", str(free_port())]
        self._run(NEWER_BINARIES / "pg_upgrade", "--link", "-U", "postgres", *options)
        shutil.rmtree(self._home / "data")
        (self._home / "upgraded").rename(self._home / "data")
        self._is_upgraded = True

    def _run(self, program, *arguments):
        super()._run(NEWER_BINARIES / program if self._is_upgraded else program, *arguments)


async def major_upgrade():
    async def procedure():
        await to_thread(server.upgrade)
        await asyncio.sleep(OUTAGE_S)  # a real database takes longer than calls wait
        await to_thread(server.start)
        assert (await to_thread(server.sql, "SHOW server_version")).startswith("18")

    with UpgradedServer() as server:
        async with running(postgres=server.url) as service:
            return await service.observe(procedure())


async def pooler_pause():
    async def procedure():
        console = await asyncpg.connect(f"{server.dsn}&port={port}", database="pgbouncer")
        try:
            await console.execute("PAUSE")
            await asyncio.sleep(OUTAGE_S)
            await console.execute("RESUME")
        finally:
            await console.close()

    port = free_port()
    with PostgresServer() as server:
        async with (
            running_pgbouncer(server, port, "default_pool_size = 30\nadmin_users = postgres"),
            running(postgres=f"{server.dsn}&port={port}") as service,
        ):
            return await service.observe(procedure())


async def new_password():
    def url(role):
        return server.url.replace("postgres@", f"{role}:secret-{role}@")

    def add_login(role):
        server.sql(f"CREATE ROLE {role} LOGIN PASSWORD 'secret-{role}' IN ROLE shop; ALTER ROLE {role} SET role = shop")

    async def procedure():
        await to_thread(add_login, "green")
        await service.restart_with(postgres=url("green"))
        await to_thread(server.sql, f"DROP ROLE blue; {DISCONNECT}")

    with Server() as server:
        rules = Path(server.sql("SHOW hba_file"))
        rules.write_text(f"host all blue,green 127.0.0.1/32 md5\n{rules.read_text()}")
        server.sql("CREATE ROLE shop; GRANT ALL ON SCHEMA public TO shop; SELECT pg_reload_conf()")
        add_login("blue")
        async with running(postgres=url("blue")) as service:
            return await service.observe(procedure())


async def new_certificate():
    async def procedure():
        files.replace_ca()
        await to_thread(server.sql, "SELECT pg_reload_conf()")
        await to_thread(server.sql, DISCONNECT)

    with certificates() as files:
        server = Server(["ssl=on", f"ssl_cert_file={files.server}", f"ssl_key_file={files.server}"])
        if server.as_user:
            shutil.chown(files.server, "postgres")
        with server:
            async with running(postgres=f"{server.url}?sslmode=verify-full&sslrootcert={files.trusted}") as service:
                return await service.observe(procedure())
