"""Code asks `interfaces/capabilities` what a backend can do, and reads the options of a kind as attributes.

A probe is a `hasattr`, or a `getattr` with a default. A typo in one silently turns a feature off.
"""

import ast
import re
from typing import get_args, get_type_hints

import pytest

from dbgrains.core.grains.kind import GrainOptions
from dbgrains.interfaces.capabilities import Flag, has_member
from tests.architecture.source import PACKAGE, listed, sources

BACKEND = re.compile(r"(store|storage|lookup|provider|registry|backend|reminders|states|part)\)*(\(\))?$")

NOT_BACKENDS = {
    "dbgrains/core/grains/factory.py",  # a dependency provider
    "dbgrains/state/encoding/unknown_fields.py",  # a part of a value
    "dbgrains/state/tracking/part_copies.py",  # likewise
}

ALLOWED = [
    # In `interfaces/capabilities`
    "getattr(backend, name, None)",
    "getattr(backend, name, None)",
    "getattr(backend, name, False)",
    "getattr(backend, 'durability', None)",
    "getattr(backend, '_why_not_several', '')",
    "getattr(lookup, 'storage', None)",
    "getattr(lookup, 'trouble', '')",
    "getattr(lookup, name, None)",
    "getattr(provider, '_renewal_latency_s', None)",
    # Validation of arguments, which may not be backends at all
    "getattr(part, method, None)",
    "hasattr(provider, 'locate')",
    "hasattr(provider, 'claim')",
    # Asks the class, to exclude wrappers
    "hasattr(type(storage), 'keys_of')",
]


def calls(source, *functions):
    found = (node for node in source.nodes if isinstance(node, ast.Call) and isinstance(node.func, ast.Name))
    return [call for call in found if call.func.id in functions]


def probes():
    """Yield each probe with its file, and with its attribute's name if that is a constant."""
    for source in sources(PACKAGE):
        for call in calls(source, "getattr", "hasattr"):
            if call.func.id == "hasattr" or len(call.args) == 3:
                yield source.name, call, call.args[1].value if isinstance(call.args[1], ast.Constant) else None


def backend_probes():
    """The probes of anything that is named like a backend, or for any optional attribute."""
    optional = {*get_args(Flag), *get_args(get_type_hints(has_member)["name"]), "durability", "requests_max"}
    return [
        ast.unparse(call)
        for file, call, name in probes()
        if name in optional or (BACKEND.search(ast.unparse(call.args[0])) and file not in NOT_BACKENDS)
    ]


@pytest.mark.gate
def test_backends_are_probed_only_where_listed():
    assert sorted(backend_probes()) == sorted(ALLOWED), "declare it in interfaces/capabilities.py"


@pytest.mark.gate
def test_kind_options_are_not_probed():
    options = {*GrainOptions.__annotations__, "class_with_states"}

    found = [f"{file}:{call.lineno} {name}" for file, call, name in probes() if name in options]

    assert not found, listed("give ClusterKind the attribute:", found)
