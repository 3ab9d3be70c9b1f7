"""Errors and warnings about grain classes. Each names the attribute and, if known, the line that defines it."""

import warnings
from pathlib import Path
from typing import NoReturn

from dbgrains.errors import ConfigError
from dbgrains.util.introspection import code_of, module_of


def reject(cls: type, name: str, defined: object, why: str) -> NoReturn:
    """Raise a ConfigError about the attribute `name` of `cls`, whose value is `defined`."""
    raise ConfigError(f"{source_of(defined) or source_of(cls)}: {cls.__qualname__}.{name}: {why}")


def warn(cls: type, name: str, defined: object, why: str) -> None:
    """Warn about the attribute `name`, at the line that defines it."""
    text = f"{cls.__qualname__}.{name}: {why}"
    code = code_of(defined)
    if code is None:
        warnings.warn(text, stacklevel=2)
    else:
        warnings.warn_explicit(text, UserWarning, code.co_filename, code.co_firstlineno, cls.__module__)


def source_of(defined: object) -> str:
    """The file and line of a function, or the module of a class. Empty if unknown."""
    code = code_of(defined)
    if code is not None:
        return f"{Path(code.co_filename).name}:{code.co_firstlineno}"
    return module_of(defined) if isinstance(defined, type) else ""
