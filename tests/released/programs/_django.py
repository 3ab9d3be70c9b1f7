"""Django with its default settings, on a real PostgreSQL server."""

import sys
from contextlib import contextmanager

import django
import psycopg
import structlog
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection

from dbgrains.testing import PostgresServer

POOL_SIZE = 5


@contextmanager
def django_on_postgres(schema=""):
    """Yields a function that counts Django's open connections. Its role is no superuser, so row security applies."""
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    with PostgresServer() as server, psycopg.connect(server.dsn, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE site LOGIN; {schema}; GRANT ALL ON ALL TABLES IN SCHEMA public TO site")
        database = {"NAME": "postgres", "USER": "site", "HOST": admin.info.host}
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
        django.setup()
        yield lambda: admin.execute("SELECT count(*) FROM pg_stat_activity WHERE usename = 'site'").fetchone()[0]


@sync_to_async
def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None
