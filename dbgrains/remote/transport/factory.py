"""Creates the transport that the settings or the environment select."""

import os
from importlib.util import find_spec
from typing import Final

from dbgrains.config import RemoteConfig
from dbgrains.errors import ConfigError
from dbgrains.remote.transport import Transport
from dbgrains.remote.transport.health import Health
lazy from dbgrains.remote.transport.http2.transport import Http2Transport

TRANSPORT_VARIABLE: Final = "DBGRAINS_TRANSPORT"
"""Environment variable that selects the transport if `RemoteConfig.transport` is None."""


def select_transport(name: str | None, source: str = "remote.transport") -> str:
    """Return `name`, or the default for None. Raises ConfigError if that transport is unknown."""
    if name is None:
        name, source = os.environ.get(TRANSPORT_VARIABLE) or "native", TRANSPORT_VARIABLE
    if name not in ("native", "grpcio"):
        raise ConfigError(f"{source}: got {name!r}; expected 'native' or 'grpcio'")
    return name


def create_transport(config: RemoteConfig, health: Health) -> Transport:
    """Create the selected transport. A cluster without connections imports none."""
    if select_transport(config.transport) == "native":
        return Http2Transport(config, health)
    if find_spec("grpc") is None:
        raise ConfigError(
            f"the transport 'grpcio' is selected, by remote.transport or {TRANSPORT_VARIABLE}, but grpcio is not "
            "installed; pip install 'dbgrains[grpc]', or select 'native'"
        )
    from dbgrains.remote.transport.grpcio.transport import GrpcTransport  # an optional dependency

    return GrpcTransport(config, health)
