"""Every public duration is annotated as seconds or a timedelta. The type checkers then require its conversion."""

import inspect
import pkgutil
import re
import sys
import warnings
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from typing import get_overloads

from dbgrains import workflow
from dbgrains.cluster.sync_outbox import SyncOutbox
from dbgrains.core.grains.kind import GrainOptions
from tests.architecture import api_list
from tests.architecture.source import listed

NOT_DURATIONS = re.compile(r"(\w+_)?per_s(econd|_max)?|rate|drift|jitter|since|start_at|wall")
"""Floats that are rates, fractions or readings of a clock. Any other float counts as a duration."""

PLUGIN_PROTOCOLS = ("IdentityStorage", "MessageLog", "Registry", "ReminderStore", "Elsewhere", "Later", "Placement")
"""The protocols and results of custom backends, which handle only seconds."""


def test_public_durations_take_both_forms():
    durations = {
        (f"{owner}({name})", annotation)
        for owner, name, annotation in _parameters()
        if name.endswith("_s") or re.search("float|timedelta", annotation)
        if not NOT_DURATIONS.fullmatch(name) and owner.partition(".")[0] not in PLUGIN_PROTOCOLS
    }

    one_form = sorted(
        name for name, annotation in durations if not re.search(r"float \| timedelta|Seconds", annotation)
    )

    assert len(durations) > 100
    assert not one_form, listed("accept both forms, as dbgrains/config/durations.py describes:", one_form)


def _parameters() -> Iterator[tuple[str, str, str]]:
    """The function, name and annotation of each public parameter."""
    yield from (("kind", *option) for option in get_annotations(GrainOptions, format=Format.STRING).items())
    for function in _functions():
        declared = _declared_types(function)
        for variant in (function, *get_overloads(function)):
            for parameter in inspect.signature(variant, annotation_format=Format.STRING).parameters.values():
                yield function.__qualname__, parameter.name, declared.get(parameter.name, str(parameter.annotation))


def _declared_types(function: Callable[..., object]) -> dict[str, str]:
    """The `Seconds` parameters of a dataclass's `__init__`, whose signature shows `float`."""
    owner, _, name = function.__qualname__.rpartition(".")
    cls = getattr(sys.modules[function.__module__], owner, None)
    if name != "__init__" or not is_dataclass(cls):
        return {}
    return {field.name: "Seconds" for field in fields(cls) if "is_range" in field.metadata}


def _functions() -> list[Callable[..., object]]:
    found = [workflow.__call__, SyncOutbox.call_later, SyncOutbox.options]  # public, but without a recorded name
    for name, shape in api_list.read(api_list.FILE).items():
        if "def(" in shape:
            with warnings.catch_warnings(action="ignore"):
                found.append(pkgutil.resolve_name(name))
    return [one for one in found if inspect.isfunction(one) or inspect.ismethod(one)]
