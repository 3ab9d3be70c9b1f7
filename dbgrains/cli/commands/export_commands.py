"""`dbgrains export` and `dbgrains import`: back up grain data, or move it to another database."""

import math
import os
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import typer

from dbgrains.backends.postgres.state import PostgresStateStore
from dbgrains.backends.postgres.topics import PostgresSubscriberStore, PostgresTopics
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.subscribers import RedisSubscriberStore, RedisTopics
from dbgrains.backends.topic_database import TopicDatabase
from dbgrains.backup.databases import (
    TIMEOUT_S,
    ExportBackend,
    PostgresExportBackend,
    RedisExportBackend,
    schemas_in,
)
from dbgrains.backup.export import Exported, export_grains
from dbgrains.backup.file_format import FORMAT, FORMAT_WITHOUT_TOPICS, LINE_MB_MAX, ExportWriter, Head, check_export
from dbgrains.backup.restore import Imported, import_grains
from dbgrains.backup.topics import ImportedTopics, import_topics
from dbgrains.cli.observer import CLUSTER_VARIABLE, DEFAULT_REDIS_URL, POSTGRES_VARIABLE, Address
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, counted, say, show_json
from dbgrains.cluster.cluster import Cluster
from dbgrains.errors import ConfigError
from dbgrains.interfaces.capabilities import capability, storage_of
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.store import ListedReminders
from dbgrains.migration.schemas.record import Record
from dbgrains.pubsub.topics import Topics

PROGRESS_INTERVAL_S: Final = 2.0

NAMED_MAX: Final = 10
"""Maximum number of skipped grains that are listed by name."""

Postgres = Annotated[
    str, typer.Option("--postgres", metavar="URL", help="Use this PostgreSQL database instead of Redis.")
]


@inspects_cluster()
def export(
    address: Address,
    out: Annotated[Path, typer.Option("--out", metavar="FILE", help="The file to write, or to resume.")],
    kind: Annotated[str, typer.Option("--kind", help="Export only grains of this kind, and no topics.")] = "",
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="With --kind: only the identities that start with this text.")
    ] = None,
    postgres: Postgres = "",
    as_json: AsJson = False,
) -> None:
    """Export state, reminders, jobs, workflows and topics to a file.

    An export from PostgreSQL is one consistent snapshot. For a consistent export from Redis, export from a server that
    was started on an RDB copy. Only its owner can read the file. Custom stores cannot be exported or imported.

    --postgres takes precedence over --redis. There, an export needs only SELECT, and also works on a standby. Set
    hot_standby_feedback = on for that, or replication can cancel a long export.

    For --kind, the runs of a workflow are a kind of their own, such as order.fulfil.

    With --program, each line also has its values as JSON under "readable", in the dashboard's forms. A large grain
    spans several lines. If a line would exceed the 128 MB that import accepts by default, its JSON is shortened, bytes
    first, and the command names the grain.
    """
    if prefix is not None and not (prefix and kind):  # an unset shell variable must not export other tenants
        raise typer.BadParameter("--prefix needs a text and a kind, as in `--kind ticket --prefix acme:`")
    postgres = postgres or _only_database_in_environment(address)
    found, is_snapshot = carry_out(lambda: _export(address, out, kind, postgres, prefix or ""), as_json=as_json)
    is_kind_missing = bool(kind) and not found.grains and not found.changing
    if is_kind_missing:
        selected = f"{kind!r} with the prefix {prefix!r}" if prefix else repr(kind)
        say(f"No grain of kind {selected} has saved anything. Check the name of the kind.", stderr=True)
    if as_json:
        incomplete = {"changing": found.changing, "without_keys": found.without_keys}
        show_json({"grains": found.grains, **incomplete, "topics": found.topics})
    else:
        say(f"{counted(found.grains, 'grain')} of {address.cluster} {'is' if found.grains == 1 else 'are'} in {out}.")
        if found.topics:
            say(f"The file also has {counted(found.topics, 'topic')}.")
        _say_names("Skipped, because they kept changing", found.changing)
    _say_names(
        "Exported without their idempotency keys, because they changed. After an import, a retry of an earlier call "
        "runs again",
        found.without_keys,
        stderr=True,
    )
    _say_names('Exported with "errors", because a value does not load', found.invalid, stderr=True)
    _say_names('Exported whole, but with "readable" shortened to fit a line', found.shortened, stderr=True)
    if not is_snapshot:
        say(
            "This export is not a snapshot. If the service ran jobs or outbox calls during it, a restore can lose "
            "or duplicate them. For a consistent backup, stop the service first, or export from a snapshot copy.",
            stderr=True,
        )
    _warn_one_database("read", address, postgres)
    sys.exit(EXIT_PROBLEM_FOUND if found.changing or is_kind_missing else EXIT_GOOD)


@inspects_cluster()
def import_(
    address: Address,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A file written by `dbgrains export`.")],
    postgres: Postgres = "",
    max_line_mb: Annotated[
        int, typer.Option("--max-line-mb", min=1, metavar="MB", help="Reject a file that has a longer line.")
    ] = LINE_MB_MAX,
    as_json: AsJson = False,
) -> None:
    """Import an export file. Grains and topics that are active or already have stored data are skipped.

    Run the command again to resume an interrupted import. Exits with 1 if grains were skipped, by this import or by the
    export.
    """
    postgres = postgres or _only_database_in_environment(address)
    found, topics, left_out = carry_out(lambda: _import(address, file, postgres, max_line_mb), as_json=as_json)
    if as_json:
        show_json(
            {
                "grains": found.grains,
                "known": found.known,
                "left_alone": found.others,
                "topics": topics.count,
                "skipped_topics": topics.skipped,
            }
        )
    else:
        known = f" {found.known:,} were there already." if found.known else ""
        say(f"{counted(found.grains, 'grain')} {'was' if found.grains == 1 else 'were'} imported.{known}")
        _say_names("Skipped, because they are active or have different stored data", found.others)
        say(f"{counted(topics.count, 'topic')} {'was' if topics.count == 1 else 'were'} imported.")
        say("Indexes are not in the file. The first search rebuilds an index.")
    _say_names("Topics that were skipped, because they already exist", topics.skipped, stderr=True)
    _say_names("Missing from the file, because they kept changing during the export", left_out, stderr=True)
    _warn_one_database("written", address, postgres)
    if postgres:
        say(
            "Start the members with postgres=. A PostgresStateStore alone ignores the imported reminders, jobs and "
            "topics: they need Reminders(states.reminder_store()) and Topics(PostgresSubscriberStore(url)).",
            stderr=True,
        )
    sys.exit(EXIT_PROBLEM_FOUND if found.others or left_out else EXIT_GOOD)


async def _export(address: Address, path: Path, kind: str, postgres: str, prefix: str = "") -> tuple[Exported, bool]:
    """Export to a file. Also returns whether the file is one snapshot."""
    backend = backend_for(address, postgres)
    await backend.open(is_new=False)
    try:
        if postgres:
            source = "--postgres"
        elif address.program is None:
            source = "Redis"
        else:
            source = "--program"
        head = Head(FORMAT_WITHOUT_TOPICS if kind else FORMAT, address.cluster, kind, source, prefix)
        with ExportWriter(path, head, resumes=not backend.has_snapshots) as writer:  # resuming would mix two snapshots
            if not writer.is_private:
                say(f"Other users may be able to read {path}: its permissions cannot be changed.", stderr=True)
            found = await export_grains(
                backend, writer, kind, prefix=prefix, program=address.program, on_progress=progress_reporter("exported")
            )
            writer.finish(found.changing, await schemas_in(backend).read())
            return found, backend.has_snapshots
    finally:
        await backend.close()


async def _import(
    address: Address, path: Path, postgres: str, line_mb_max: int
) -> tuple[Imported, ImportedTopics, list[str]]:
    """Import a file. Also returns the grains that its export skipped."""
    try:
        head, end = check_export(path, line_mb_max)
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror}") from error
    backend = backend_for(address, postgres)
    await backend.open(is_new=True)
    try:
        record = await Record.read(schemas_in(backend))
        record.add_imported(Record(end.schemas), head.kind)
        await record.save(schemas_in(backend))
        grains = await import_grains(backend, path, on_progress=progress_reporter(f"of {end.grains:,} imported"))
        topics = await _import_topics(backend.topics, path) if end.topics else ImportedTopics()
        return grains, topics, end.left_out
    finally:
        await backend.close()


async def _import_topics(database: TopicDatabase | None, path: Path) -> ImportedTopics:
    if database is None:
        say("No topics were imported: --program stores them neither in Redis nor in PostgreSQL.", stderr=True)
        return ImportedTopics()
    return await import_topics(database, path)


def backend_for(address: Address, postgres: str) -> ExportBackend:
    """Return the backend for the database given in the options, or used by `--program`.

    `--postgres` takes precedence over `--redis`, which scripts pass to every command.
    """
    if postgres:
        states = PostgresStateStore(postgres)
        replace(address, postgres_url=postgres).check_same_postgres()
        states.serve(address.cluster)
        store = PostgresSubscriberStore(postgres, timeout_s=TIMEOUT_S)
        return PostgresExportBackend(states, topics=PostgresTopics(address.cluster, store, states.pool))
    program = address.program
    if program is None:
        url = address.redis_url or DEFAULT_REDIS_URL
        in_redis = RedisTopics(address.cluster, RedisSubscriberStore(url, timeout_s=TIMEOUT_S))
        return RedisExportBackend(
            address.cluster, RedisIdentityStorage(url), topics=in_redis, on_wait=_quarantine_reporter()
        )
    address.check_same_redis()
    if address.cluster != program.name:
        raise ConfigError(
            f"--cluster (or {CLUSTER_VARIABLE}) is {address.cluster!r}, but --program uses the data of cluster "
            f"{program.name!r}. Give only one of them"
        )
    reminders, topics = _reminders_of(program), _topics_of(program)
    if isinstance(program.states, PostgresStateStore):
        return PostgresExportBackend(program.states, reminders, topics=topics)
    storage = storage_of(program.lookup)
    if program.states is None and isinstance(storage, RedisIdentityStorage):
        return RedisExportBackend(
            program.name, storage, reminders, program.config.lease, topics=topics, on_wait=_quarantine_reporter()
        )
    raise ConfigError(f"cluster {program.name!r} stores its state neither in Redis nor in PostgreSQL")


def _only_database_in_environment(address: Address) -> str:
    """The URL of PostgreSQL, unless another option or variable names a database."""
    return "" if address.redis_url or address.program is not None else os.environ.get(POSTGRES_VARIABLE, "")


def _warn_one_database(done: str, address: Address, postgres: str) -> None:
    """Warn that only one database was used. Without `--program`, data in a second database cannot be detected."""
    if postgres or address.program is None:
        used, other = ("PostgreSQL", "Redis") if postgres else ("Redis", "PostgreSQL")
        helps = "--program instead of --postgres" if postgres else "--program"
        say(f"Only {used} was {done}. If the service stores data in {other}, use {helps}.", stderr=True)


def _reminders_of(program: Cluster) -> ListedReminders | None:
    try:
        store = program.reminders.store
    except ConfigError:
        return None  # fall back to the reminders stored with the state
    if isinstance(store, MemoryReminderStore):
        return None  # in-memory reminders cannot be exported
    if (found := capability(store, ListedReminders)) is None:
        raise ConfigError(f"{store!r} cannot list the grains that have reminders; expected a method `grains`")
    return found


def _topics_extension(program: Cluster) -> Topics:
    return next((extension for extension in program.extensions if isinstance(extension, Topics)), Topics())


def _topics_of(program: Cluster) -> TopicDatabase | None:
    store = _topics_extension(program)._store
    if isinstance(store, PostgresSubscriberStore):
        state_pool = program.states.pool if isinstance(program.states, PostgresStateStore) else None
        return PostgresTopics(program.name, store, state_pool)
    return RedisTopics(program.name, store) if isinstance(store, RedisSubscriberStore) else None


def progress_reporter(what: str) -> Callable[[int], None]:
    """Return a callback that prints the progress at most every `PROGRESS_INTERVAL_S`."""
    reported_at = time.monotonic()

    def report(count: int) -> None:
        nonlocal reported_at
        if time.monotonic() >= reported_at + PROGRESS_INTERVAL_S:
            reported_at = time.monotonic()
            say(f"{count:,} {what}", stderr=True)

    return report


def _quarantine_reporter() -> Callable[[float], None]:
    """Return a callback that explains the quarantine wait once, however many shards report it."""
    is_reported = False

    def report(wait_s: float) -> None:
        nonlocal is_reported
        if not is_reported:
            is_reported = True
            say(f"Waiting {math.ceil(wait_s)} s: Redis is new, was restarted, or had no members.", stderr=True)

    return report


def _say_names(what: str, grains: list[str], *, stderr: bool = False) -> None:
    if grains:
        more = f" and {len(grains) - NAMED_MAX:,} more" if len(grains) > NAMED_MAX else ""
        say(f"{what}: {', '.join(grains[:NAMED_MAX])}{more}", stderr=stderr)
