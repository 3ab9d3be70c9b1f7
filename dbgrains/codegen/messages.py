"""Patch protoc's message modules, so that they pass strict type checks and can be imported from a package."""

import keyword
import re
from collections.abc import Container
from pathlib import PurePath
from typing import Final

from dbgrains.codegen.render import Imports

_IMPORT: Final = re.compile(
    r"^(?:from (?P<package>[\w.]+) )?import (?P<name>\w+_pb2)(?P<alias> as \w+)?$"
    r"|^from (?P<star>[\w.]+_pb2) import (?P<what>.+)$",
    re.MULTILINE,
)
_KEYWORD_DEFINITION: Final = re.compile(
    rf"^( *)(?:class )?(?:{'|'.join(keyword.kwlist)})(?:: |\().*\n(?:\1 .*\n)*",
    re.MULTILINE,
)
"""The definition of a message, enum or enum value whose name is a Python keyword."""
_KEYWORD_TYPE: Final = re.compile(r"(?:\w+_pb2\.)?(?:getattr\([\w.]+, '\w+'\)|globals\(\)\['\w+'\])")
"""A reference to a keyword-named definition, as protoc writes it."""
_DESCRIPTOR: Final = re.compile(r"^DESCRIPTOR = _descriptor_pool\.", re.MULTILINE)
_VERSION: Final = re.compile(r"^# Protobuf Python Version: (?P<version>.+)$|^    \d+,$", re.MULTILINE)
"""The protobuf version, in a module's header and in its runtime version check."""


def adapt(text: str, path: PurePath, modules: Container[str], imports: Imports) -> str:
    """Patch the module or stub `text` that protoc wrote to `path`. `modules` lists all modules of the same run."""
    text = _strict(text) if path.suffix == ".pyi" else text
    module = path.with_suffix("").as_posix().replace("/", ".")
    text = _with_imports(text, module, modules, imports)
    return _preferring_installed(text, module) if module.startswith("google.") else text


def _preferring_installed(text: str, module: str) -> str:
    """Make the copy of one of Google's files, such as google/rpc/status.proto, use the installed one if there is any.

    A process can have only one file of each name, and libraries such as grpcio-status import the installed one.
    Deciding here instead would make the generated code depend on the machine that has generated it.
    """
    installed = f"try:\n  from {module} import DESCRIPTOR\nexcept ImportError:\n  "
    return _DESCRIPTOR.sub(lambda found: installed + found[0], text, count=1)


def protobuf_of(module: str) -> str:
    """Return the protobuf version that generated a message module, or "" for any other text."""
    found = _VERSION.search(module)
    return found["version"] if found else ""


def without_protobuf(module: str) -> str:
    """Strip the protobuf version, because many releases generate otherwise identical code."""
    return _VERSION.sub("", module)


def _strict(text: str) -> str:
    """Add missing types to message constructors, and remove keyword-named definitions, which stubs cannot have."""
    text = re.sub(r"(?<!as )\b_Mapping\b(?!\[)", "_Mapping[str, object]", text)
    text = text.replace("**kwargs)", "**kwargs: object)")
    text, count = _KEYWORD_TYPE.subn("_Any", _KEYWORD_DEFINITION.sub("", text))
    return text.replace("from typing import ", "from typing import Any as _Any, ", 1) if count else text


def _with_imports(text: str, importer: str, modules: Container[str], imports: Imports) -> str:
    """Rewrite protoc's absolute imports between message modules in the style given by `imports`."""

    def moved(found: re.Match[str]) -> str:
        module = found["star"] or ".".join(filter(None, [found["package"], found["name"]]))
        if module not in modules:
            return found[0]
        package, name = imports.place(module, importer)
        if found["star"]:
            dot = "" if package.endswith(".") or not package else "."
            return f"from {package}{dot}{name} import {found['what']}"
        alias = found["alias"] or ""
        return f"from {package} import {name}{alias}" if package else f"import {name}{alias}"

    return _IMPORT.sub(moved, text)
