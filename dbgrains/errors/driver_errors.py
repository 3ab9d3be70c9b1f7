"""Callers see some outages, such as a deadlock, under the class name of the database driver's exception.

dbgrains still handles them as a StorageUnavailableError, so such an error has two names.
"""

from dbgrains.errors import ActorFailedError, StorageUnavailableError


def name_driver_error(error: ActorFailedError, type_name: str) -> None:
    """Show an outage under the name of the driver's class, if there is one."""
    if type_name:
        error.type_name, error._is_driver_error = type_name, True


def type_names_of(error: ActorFailedError) -> tuple[str, str]:
    """The class name by which dbgrains handles the error, and the driver's name for it, if any."""
    return (StorageUnavailableError.__name__, error.type_name) if error._is_driver_error else (error.type_name, "")
