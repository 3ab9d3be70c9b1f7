"""Creates the transport that the settings or the environment select."""

from __future__ import annotations

import os
from typing import Final

from dbgrains.config import RemoteConfig
from dbgrains.config.checks import check_installed
from dbgrains.errors import ConfigError
from dbgrains.remote.transport import Transport
from dbgrains.remote.transport.health import Health
from dbgrains.remote.transport.http2.transport import Http2Transport

TRANSPORT_VARIABLE: Final = "DBGRAINS_TRANSPORT"
"""Environment variable that selects the transport if `RemoteConfig.transport` is None."""


def select_transport(name: str | None, source: str = "remote.transport") -> str:
    """Return `name`, or the default for None. Raises ConfigError if that transport is unknown or not installed."""
    if name is None:
        name, source = os.environ.get(TRANSPORT_VARIABLE) or "native", TRANSPORT_VARIABLE
    if name == "grpcio":
        check_installed("The grpcio transport", "grpc", extra="grpc")
    elif name != "native":
        raise ConfigError(f"{source}: got {name!r}; expected 'native' or 'grpcio'")
    return name


def create_transport(config: RemoteConfig, health: Health) -> Transport:
    """Create the selected transport. grpcio is imported only if it is selected."""
    if select_transport(config.transport) == "native":
        return Http2Transport(config, health)
    from dbgrains.remote.transport.grpcio.transport import GrpcTransport  # an optional dependency

    return GrpcTransport(config, health)
