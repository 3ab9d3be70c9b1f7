"""List the public members of exported classes. As a program, it prints those of the importable dbgrains as JSON."""

from __future__ import annotations

import dis
import functools
import importlib
import inspect
import itertools
import json
import sys
from pathlib import Path

import dbgrains


def exported_classes() -> dict[str, type]:
    """The classes in the `__all__` of any module, by `module:name`."""
    package = Path(dbgrains.__file__).parent
    classes = {}
    for path in sorted(package.rglob("*.py")):
        if "__all__" in path.read_text(encoding="utf-8"):
            parts = path.relative_to(package.parent).with_suffix("").parts
            module = importlib.import_module(".".join(parts).removesuffix(".__init__"))
            for name in getattr(module, "__all__", ()):
                if inspect.isclass(exported := getattr(module, name)):
                    classes[f"{module.__name__}:{name}"] = exported
    return classes


@functools.cache
def members_of(cls: type) -> set[str]:
    """Methods and attributes as `name`, and keyword arguments as `name(keyword=)`. Inherited ones count."""
    names = {name for base in cls.__mro__ if base.__module__.startswith("dbgrains") for name in _defined_by(base)}
    public = {name for name in names if not name.startswith("_")}
    return public | {
        f"{name}({keyword}=)"
        for name in (*public, "__init__", "__call__")
        for keyword in keywords_of(getattr(cls, name, None))
    }


def _defined_by(cls: type) -> set[str]:
    """The names in the class body, and those that its methods assign to `self`."""
    assigned = {
        store.argval
        for method in vars(cls).values()
        if inspect.isfunction(method)
        for load, store in itertools.pairwise(dis.get_instructions(method))
        if store.opname == "STORE_ATTR" and load.argrepr.endswith("self")
    }
    return {*vars(cls), *inspect.get_annotations(cls), *assigned}


def keywords_of(member: object) -> list[str]:
    if not inspect.isfunction(member) and not inspect.ismethod(member):
        return []
    return [
        name
        for name, parameter in inspect.signature(member).parameters.items()
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
        and name != "self"
        and not name.startswith("_")
    ]


if __name__ == "__main__":
    json.dump({path: sorted(members_of(cls)) for path, cls in exported_classes().items()}, sys.stdout)
