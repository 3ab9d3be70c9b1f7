"""Modules of a released version can still be imported, under their old names."""

from __future__ import annotations

import importlib
import inspect
import sys
import warnings

import pytest

import dbgrains
from dbgrains.logger import Logger
from dbgrains.renamed import MODULES, PACKAGES
from tests.released.packages import VERSIONS, modules_of

ENDED = {
    "dbgrains.testing.conformance.transport", "dbgrains.testing.member_network",
    "dbgrains.testing.redis_site", "dbgrains.testing.simulated_members", "dbgrains.testing.simulated_process",
}  # fmt: skip
"""Modules that only tests of dbgrains itself used, and have now. No page of a released version names them."""


@pytest.mark.parametrize("version", VERSIONS)
def test_old_modules_are_importable(version):
    missing = []
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        for name in set(modules_of(version)) - ENDED:
            try:
                importlib.import_module(name)
            except ModuleNotFoundError as error:
                missing.append(str(error))

    assert missing == []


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
    with warnings.catch_warnings(action="ignore"):
        modules = {old: importlib.import_module(old) for old in set(modules_of("0.5.0")) - ENDED}
    loggers = {one.log._standard.name for one in modules.values() if isinstance(vars(one).get("log"), Logger)}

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
def test_promoted_class_stays_in_old_module(module, old, new):
    with pytest.warns(DeprecationWarning, match=rf"{old} is dbgrains\.{new} now"):
        found = getattr(importlib.import_module(module), old)

    assert found is getattr(importlib.import_module("dbgrains"), new)


@pytest.mark.parametrize(("module", "name"), [("grains.grain", "Grain"), ("grains.context", "GrainContext")])
def test_facade_grain_stays_in_old_module(module, name):
    with pytest.warns(DeprecationWarning, match=rf"dbgrains\.{name} now"):
        found = getattr(importlib.import_module(f"dbgrains.{module}"), name)

    assert found is getattr(dbgrains, name)


def test_split_modules_keep_their_definitions():
    with warnings.catch_warnings(action="ignore"):
        modules = {importlib.import_module(old) for old in set(modules_of("0.5.0")) - ENDED}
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
