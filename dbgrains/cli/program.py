"""Load an application's `Cluster` from a reference such as `shop:cluster`, `shop` or `shop.py`."""

import importlib
import os
import sys
from difflib import get_close_matches
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

from dbgrains.cluster.cluster import Cluster
from dbgrains.cluster.sync_cluster import SyncCluster
from dbgrains.config import described
from dbgrains.errors import ConfigError
from dbgrains.logs.logger import get_logger

log = get_logger(__name__)


def load_cluster(program: str) -> Cluster:
    """Import an application and return its unstarted cluster.

    The name after the colon defaults to `cluster`, or to the module's only cluster. If it names a function, the
    function is called. Exceptions raised during the import propagate.

    Django is set up only if the application does not do that, because it may have to prepare the environment first.
    """
    try:
        cluster = _find_cluster(program)
    except Exception as error:
        django_errors = sys.modules.get("django.core.exceptions")
        if django_errors is None or not isinstance(error, django_errors.AppRegistryNotReady):
            raise
    else:
        if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django") is not None:
            try:
                _set_up_django()  # for grains that import their models later
            except Exception as error:  # noqa: BLE001  the variable may be meant for another application
                log.warning("failed to set up Django, check DJANGO_SETTINGS_MODULE", error=repr(error))
        return cluster
    _set_up_django()
    return _find_cluster(program)


def _set_up_django() -> None:
    if not importlib.import_module("django.apps").apps.ready:
        importlib.import_module("django").setup()


def _find_cluster(program: str) -> Cluster:
    path, _, name = program.partition(":")
    module = _imported(path)
    clusters = _names_of(Cluster, module) or _names_of(SyncCluster, module)
    if not name:
        if "cluster" not in clusters and len(clusters) != 1:
            found = f"has the clusters {', '.join(clusters)}" if clusters else "has no cluster at its top level"
            raise ConfigError(f"{path} {found}; name the one to run, as in {path}:{(clusters or ['make_cluster'])[0]}")
        name = "cluster" if "cluster" in clusters else clusters[0]
    if not hasattr(module, name):
        near = get_close_matches(name, vars(module), 1)
        raise ConfigError(f"{path} has no {name!r}" + (f"; did you mean {path}:{near[0]}?" if near else ""))
    cluster = getattr(module, name)
    if not isinstance(cluster, Cluster) and callable(cluster):
        cluster = cluster()
    if isinstance(cluster, SyncCluster):
        return cluster._new_member()
    if not isinstance(cluster, Cluster):
        raise ConfigError(f"{program} is {described(cluster)}; expected a Cluster, or a function that returns one")
    return cluster


def _names_of(cls: type, module: ModuleType) -> list[str]:
    return sorted(name for name, value in vars(module).items() if isinstance(value, cls))


def _imported(path: str) -> ModuleType:
    """Import a module from the working directory, or a file from its own directory."""
    file = Path(path)
    is_file = file.suffix == ".py" or len(file.parts) > 1
    folder = (Path.cwd() / file).parent if is_file else Path.cwd()
    name = file.stem if is_file else path
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise  # one of the application's own imports is missing
        near = get_close_matches(name, [file.stem for file in folder.glob("*.py")], 1)
        raise ConfigError(
            f"there is no module {error.name!r} in {folder}" + (f"; did you mean {near[0]}?" if near else "")
        ) from None
