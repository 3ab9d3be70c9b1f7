"""Export and import a database without the command line."""

from pathlib import Path

from dbgrains import (
    Cluster,
    LeaseConfig,
    PostgresStateStore,
    RedisIdentityStorage,
)
from dbgrains.backup.databases import ExportBackend, PostgresExportBackend, RedisExportBackend
from dbgrains.backup.export import Exported, export_grains
from dbgrains.backup.file_format import (
    FORMAT,
    ExportWriter,
    Head,
    check_export,
)
from dbgrains.backup.restore import Imported, import_grains


def redis_place(name: str, url: str) -> RedisExportBackend:
    return RedisExportBackend(name, RedisIdentityStorage(url), lease=LeaseConfig.fast())


def postgres_place(name: str, dsn: str) -> PostgresExportBackend:
    states = PostgresStateStore(dsn)
    states.serve(name)
    return PostgresExportBackend(states)


async def exported(
    place: ExportBackend, path: Path, name: str, kind: str = "", program: Cluster | None = None
) -> Exported:
    await place.open(is_new=False)
    with ExportWriter(path, Head(FORMAT, name, kind)) as writer:
        found = await export_grains(place, writer, kind, program=program, on_progress=lambda _: None)
        writer.finish()
    await place.close()
    check_export(path)
    return found


async def imported(place: ExportBackend, path: Path) -> Imported:
    await place.open(is_new=True)
    found = await import_grains(place, path, on_progress=lambda _: None)
    await place.close()
    return found
