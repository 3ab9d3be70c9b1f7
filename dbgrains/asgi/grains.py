"""Injects grains into FastAPI endpoints."""

import inspect
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from starlette.requests import HTTPConnection

from dbgrains.api.generated import ServiceClient
from dbgrains.api.grain import Grain
from dbgrains.asgi.lifespan import cluster_of
from dbgrains.core.grains.reference import contract_of
from dbgrains.errors import (
    ConfigError,
)


def grain[G: Grain | ServiceClient](
    cls: type[G], parameter: str, *, timeout: float | timedelta | None = None
) -> Callable[..., G]:
    """Create a FastAPI dependency that returns a grain whose identity is the path or query parameter `parameter`.

    `cls` is a grain class, or a client class generated from a .proto. The grain is not activated until the endpoint
    calls one of its methods. `timeout` applies to each call.
    """
    given: Any = cls
    if not (isinstance(given, type) and issubclass(given, ServiceClient)):
        contract_of(given)
    if not str(parameter).isidentifier():
        raise ConfigError(f"grain({cls.__name__}, ...): got {parameter!r}; expected the name of a path parameter")

    def dependency(**found: Any) -> G:
        cluster, identity = cluster_of(found["connection"].scope), found[parameter]
        if issubclass(cls, ServiceClient):
            return cls(cluster, identity, timeout=timeout)
        return cluster.grain(cls, identity, timeout=timeout)

    # FastAPI injects by signature, and the parameter's name is only known at run time.
    kind = inspect.Parameter.KEYWORD_ONLY
    dependency.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [
            inspect.Parameter("connection", kind, annotation=HTTPConnection),
            inspect.Parameter(parameter, kind, annotation=str),
        ]
    )
    return dependency
