"""Public names keep their import paths, and the existing aliases of internal modules stay."""

from __future__ import annotations

import importlib
import inspect
import re
import subprocess
import sys
import warnings
from contextlib import suppress

import pytest

import dbgrains
from dbgrains.logger import Logger
from dbgrains.renamed import MODULES, PACKAGES
from tests.released.packages import PREVIOUS, ROOT, VERSIONS, modules_of, text_of

ENDED = {
    "dbgrains.testing.conformance.transport", "dbgrains.testing.member_network",
    "dbgrains.testing.redis_site", "dbgrains.testing.simulated_members", "dbgrains.testing.simulated_process",
}  # fmt: skip
"""Modules that only tests of dbgrains itself used, and have now. No page of a released version names them."""


def modules_of_0_5_0():
    """Those that still exist or have an alias."""
    modules = set()
    for name in modules_of("0.5.0"):
        with warnings.catch_warnings(action="ignore"), suppress(ModuleNotFoundError):
            modules.add(importlib.import_module(name))
    return modules


@pytest.mark.parametrize("version", VERSIONS[: VERSIONS.index("0.6.0")])
def test_aliases_of_released_modules_stay(version):
    """0.6.0 was the last release to add an alias for each internal module that had moved."""
    aliased = set(modules_of(version)) - set(modules_of("0.6.0")) - ENDED

    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        for name in sorted(aliased):
            assert importlib.import_module(name)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_previous_api_imports_and_passes_mypy(tmp_path):
    modules, imports = {name for version in VERSIONS for name in modules_of(version)}, set()
    for name in re.findall(r"^dbgrains\.[\w.]+", text_of(PREVIOUS, "tests/architecture/public_api.txt"), re.MULTILINE):
        module = max((one for one in modules if name.startswith(f"{one}.")), key=len)
        imports.add((module, name.removeprefix(f"{module}.").partition(".")[0]))
    lines = [f"from {module} import {name} as name_{n}" for n, (module, name) in enumerate(sorted(imports))]
    program = tmp_path / "application.py"
    program.write_text("\n".join(lines))

    assert {("dbgrains", "Cluster"), ("dbgrains.cluster.access", "Access")} <= imports
    for command in ([program], ["-m", "mypy", program]):
        done = subprocess.run([sys.executable, *command], cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def test_old_name_is_alias_and_warns():
    old = "dbgrains.pubsub.courier"
    sys.modules.pop(old, None)

    with pytest.warns(
        DeprecationWarning, match=r"dbgrains\.pubsub\.courier is dbgrains\.pubsub\.runtime now"
    ) as warned:
        module = importlib.import_module(old)

    assert module is importlib.import_module(MODULES[old])
    assert len(warned) == 1


def test_module_moves_with_its_package():
    old = "dbgrains.activation.lifecycle.collector"
    sys.modules.pop(old, None)

    with pytest.warns(DeprecationWarning, match=r"is dbgrains\.core\.activation\.lifecycle\.collector now"):
        module = importlib.import_module(old)

    assert module is importlib.import_module("dbgrains.core.activation.lifecycle.collector")


def test_moved_package_invents_no_module():
    with pytest.raises(ModuleNotFoundError, match=r"dbgrains\.cluster\.missing"):
        importlib.import_module("dbgrains.cluster.missing")
    assert not hasattr(importlib.import_module("dbgrains.cluster"), "missing")


@pytest.mark.parametrize(("module", "name"), [("cluster.access", "Access"), ("grains.contract", "GrainContract")])
def test_path_in_the_released_reference_does_not_warn(module, name):
    sys.modules.pop(f"dbgrains.{module}", None)

    with warnings.catch_warnings(action="error"):
        found = getattr(importlib.import_module(f"dbgrains.{module}"), name)

    assert found is getattr(importlib.import_module(f"dbgrains.core.{module}"), name)


def test_moved_modules_keep_their_logger_names():
    modules = modules_of_0_5_0()
    loggers = {one.log._standard.name for one in modules if isinstance(vars(one).get("log"), Logger)}

    assert {name for name in loggers if name.startswith(tuple(PACKAGES.values()))} == set()
    assert {"dbgrains.state.writer", "dbgrains.workflows.driver", "dbgrains.cluster.lifecycle"} <= loggers


@pytest.mark.parametrize(
    ("module", "old", "new"),
    [
        ("dbgrains.cluster.cluster", "Cluster", "Cluster"),
        ("dbgrains.interfaces.plugins", "Extension", "Extension"),
        ("dbgrains.interfaces.plugins", "ClusterPart", "Extension"),
    ],
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # the first import of the old module warns too
def test_promoted_class_stays_in_old_module(module, old, new):
    with pytest.warns(DeprecationWarning, match=rf"{old} is dbgrains\.{new} now"):
        found = getattr(importlib.import_module(module), old)

    assert found is getattr(importlib.import_module("dbgrains"), new)


@pytest.mark.parametrize(("module", "name"), [("grains.grain", "Grain"), ("grains.context", "GrainContext")])
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # the first import of the old module warns too
def test_facade_grain_stays_in_old_module(module, name):
    with pytest.warns(DeprecationWarning, match=rf"dbgrains\.{name} now"):
        found = getattr(importlib.import_module(f"dbgrains.{module}"), name)

    assert found is getattr(dbgrains, name)


def test_split_modules_keep_their_definitions():
    modules = modules_of_0_5_0()
    moved = [(module, name) for module in modules for name in names_moved_out_of(module)]

    assert {"TypedCell", "in_block", "LINE_MAX"} <= {name for _, name in moved}
    for module, name in moved:
        with pytest.warns(DeprecationWarning, match=rf"\.{name} now"):
            assert hasattr(module, name), f"{module.__name__}.{name}"


def names_moved_out_of(module):
    """The names that a module passes to `moved_to_sibling`."""
    forward = vars(module).get("__getattr__")
    return inspect.getclosurevars(forward).nonlocals.get("siblings", ()) if inspect.isfunction(forward) else ()


async def test_gate_is_still_alias_of_fence():
    with pytest.warns(DeprecationWarning, match="fence"):
        gate = importlib.import_module("dbgrains.actor.gate").Gate(lambda: 0.0, 1.0)

    class Leased(dbgrains.Grain):
        async def move(self) -> bool:
            self.context.change_gate(gate)
            return self.context.gate is gate

    async with dbgrains.Cluster("shop", kinds=[Leased]) as cluster:
        with pytest.warns(DeprecationWarning, match="fence` now"):
            assert await cluster.grain(Leased, "a").move()
