"""Test tools: in-process clusters, real database servers, fault injection and virtual time.

Applications import them from here: `from dbgrains.testing import cluster_of`. `__init__.pyi` lists the exported names.
Each is imported on first access, because some tools need pytest or an extra. The modules are:

    cluster_fixture                    several members in one process; start here
    redis_server                       a real Redis server
    postgres_server                    a real PostgreSQL server
    fake_consul, fake_kubernetes       fake registries with fault injection, built on `fake_server`
    member_process                     members as subprocesses that can be killed or paused
    faulty_lookup                      fault injection for the identity lookup of a `cluster_fixture`
    virtual_clock                      an event loop that runs in virtual time
    simulation/, pytest_plugin         deterministic simulation of your grains under random faults
    conformance/                       test suites for custom providers, lookups and stores
    waiting                            polling for a condition

A fake that you patch into a grain class, before or after the cluster starts, interleaves like the method that it
replaces, but runs without its transaction. Patch a workflow without `autospec`, and a hook before its grain is
activated.

See docs/guides/testing.md for a guide.
"""

from __future__ import annotations

from importlib import import_module

from dbgrains.util.lazy_exports import exports_in_stub

_MODULES = exports_in_stub(__name__)

__all__ = list(_MODULES)


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
