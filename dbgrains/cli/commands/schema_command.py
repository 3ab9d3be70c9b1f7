"""`dbgrains schema`: print the DDL of the PostgreSQL tables."""

from dbgrains.backends.postgres.schema import migration_sql


def schema() -> None:
    """Print the SQL that creates and protects the PostgreSQL tables, for a migration role.

    Connects to no database. The SQL is one statement that keeps existing data, so run it after each upgrade.
    """
    print(migration_sql())
