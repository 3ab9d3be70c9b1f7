"""Validators for settings. Their errors name the setting, its value and the expected values."""

import inspect
import math
from collections.abc import Callable, Iterable
from dataclasses import fields, is_dataclass
from difflib import get_close_matches
from functools import wraps
from importlib.util import find_spec
from typing import Any, Final, Protocol, get_args, runtime_checkable

from dbgrains.config.passwords import without_passwords
from dbgrains.errors import ConfigError

REQUEST_TIMEOUT_S_MAX: Final = 3600.0


@runtime_checkable
class UrlObject(Protocol):
    """One of pydantic's URL types, such as `PostgresDsn` and `RedisDsn`."""

    def unicode_string(self) -> str: ...


def names_its_settings[T](cls: type[T]) -> type[T]:
    """Class decorator that makes an unknown setting raise a ConfigError with a "did you mean" hint.

    The most common mistake is to omit the unit suffix.
    """
    names = [field.name for field in fields(cls)]  # type: ignore[arg-type]
    build: Callable[..., None] = cls.__init__

    @wraps(build)
    def __init__(self: T, *arguments: Any, **settings: Any) -> None:  # noqa: N807
        for name in settings:
            if name not in names:
                near = get_close_matches(name, names, n=1)
                hint = f"; did you mean {near[0]!r}?" if near else f"; there are {', '.join(names)}"
                raise ConfigError(f"{cls.__name__} has no setting {name!r}{hint}")
        build(self, *arguments, **settings)

    cls.__init__ = __init__  # type: ignore[assignment]
    return cls


def check_positive(name: str, value: object, *, maximum: float = math.inf) -> float:
    """Return `value` as a float if it is a number > 0 and <= `maximum`. Raise ConfigError otherwise."""
    if type(value) is bool or not isinstance(value, (int, float)):
        raise ConfigError(f"{name}: got {value!r} ({type(value).__name__}); expected a number > 0")
    if not 0 < value <= maximum:  # false for nan as well
        limit = f" and <= {maximum:g}" if maximum != math.inf else ""
        raise ConfigError(f"{name}: got {value!r}; expected a number > 0{limit}")
    return float(value)


def check_count(name: str, value: object, *, minimum: int = 1, maximum: float = math.inf) -> int:
    """Return `value` if it is a whole number >= `minimum` and <= `maximum`; raise ConfigError otherwise."""
    if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= maximum:
        limit = f" and <= {maximum}" if maximum != math.inf else ""
        raise ConfigError(f"{name}: got {value!r}; expected a whole number >= {minimum}{limit}")
    return value


def check_order(shorter: str, least_s: float, longer: str, most_s: float) -> None:
    """Raise ConfigError if an initial backoff exceeds its limit."""
    if least_s > most_s:
        raise ConfigError(f"{shorter}: got {least_s:g}; expected at most {most_s:g}, the backoff limit ({longer})")


def check_flag(name: str, value: object) -> None:
    """Raise ConfigError for a non-boolean value. The string `"false"`, for example, would be true."""
    if not isinstance(value, int):
        raise ConfigError(f"{name}: got {described(value)}; expected True or False")


def check_part(name: str, part: object, method: str, example: str) -> None:
    """Raise ConfigError unless `part` is an instance with this method. A class or a URL would otherwise fail much
    later.
    """
    if isinstance(part, type) or not callable(getattr(part, method, None)):
        raise ConfigError(f"{name}: got {described(part)}; expected an object such as {example}")


def check_function(name: str, value: object, takes: str, *, may_wait: bool = True) -> None:
    """Raise ConfigError unless `value` is callable. `takes` describes the expected signature.

    With `may_wait=False`, an `async def` is rejected too, because it would never be awaited.
    """
    if not callable(value):
        raise ConfigError(f"{name}: got {described(value)}; expected a function that takes {takes}")
    call_method = getattr(type(value), "__call__", None)  # noqa: B004 - the function itself is wanted
    if not may_wait and (inspect.iscoroutinefunction(value) or inspect.iscoroutinefunction(call_method)):
        raise ConfigError(
            f"{name}: got {value!r:.80}, an `async def`; write a `def`, because its result is not awaited"
        )


def check_list(name: str, values: object, example: str) -> Iterable[Any]:
    """Return `values` if it is iterable. Raise ConfigError for a single value, including a string."""
    if isinstance(values, str | bytes | type) or not isinstance(values, Iterable):
        raise ConfigError(f"{name}: got {described(values)}; expected a list of them, such as {name}=[{example}]")
    return values


def check_settings[T](name: str, value: object, cls: type[T]) -> T:
    """Return `value` if it is a `cls`. Otherwise raise a ConfigError that suggests the correct form."""
    if isinstance(value, cls):
        return value
    example = f"{cls.__name__}(...)"
    if isinstance(value, dict):
        example = f"{cls.__name__}({', '.join(f'{key}={content!r:.20}' for key, content in value.items())})"
    for field in fields(cls):  # type: ignore[arg-type]
        if is_dataclass(value) and type(value) in (field.type, *get_args(field.type)):
            example = f"{cls.__name__}({field.name}={type(value).__name__}(...))"
    raise ConfigError(f"{name}: got {described(value)}; expected {name}={example}")


def described(value: object) -> str:
    """Format `value` for an error message: classes and functions by name, anything else as a truncated repr."""
    if isinstance(value, type):
        return f"the class {value.__qualname__}"
    if inspect.isroutine(value) and hasattr(value, "__qualname__"):  # any method descriptor counts as a routine
        return f"the function {value.__qualname__}"
    return without_passwords(repr(value))[:80]


def described_type(value: object) -> str:
    """Like `described`, but only the type of any other object. Use it where `value` may be the application's data."""
    is_code = isinstance(value, type) or inspect.isroutine(value)
    return described(value) if is_code or value is None else f"a value of type {type(value).__qualname__}"


def check_text(name: str, value: object) -> str:
    """Return `value` if it is a string of valid Unicode. Raise ConfigError otherwise."""
    if not isinstance(value, str):
        raise ConfigError(f"{name}: got {described(value)} ({type(value).__name__}); expected text")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(
            f"{name}: got {described(value)}; not valid Unicode (lone surrogate at character {error.start})"
        ) from None
    return value


def check_url(name: str, url: str | UrlObject) -> str:
    """Return a database URL as text. The error omits the value, which may hold a password in any format."""
    if isinstance(url, UrlObject):
        return url.unicode_string()
    if not isinstance(url, str):
        raise ConfigError(f"{name}: got an object of type {type(url).__name__}; expected text, or a pydantic URL")
    return url


def check_installed(user: str, module: str, *, extra: str) -> None:
    """Raise ConfigError with the install command if the optional dependency `module` is missing. Imports nothing."""
    if find_spec(module) is None:
        raise ConfigError(f"{user} needs {module}, which is not installed: pip install 'dbgrains[{extra}]'")
