"""`RemoteConfig`: the choice of transport, and invalid settings."""

import re
import sys
from typing import Any

import pytest

from dbgrains import Cluster, ConfigError, RemoteConfig
from dbgrains.remote.transport.factory import create_transport
from dbgrains.remote.transport.grpcio.transport import GrpcTransport
from dbgrains.remote.transport.health import Health
from dbgrains.remote.transport.http2.transport import Http2Transport


@pytest.mark.parametrize(
    ("setting", "variable", "expected"),
    [
        (None, "", Http2Transport),
        (None, "grpcio", GrpcTransport),
        ("grpcio", "", GrpcTransport),
        ("native", "grpcio", Http2Transport),
    ],
)
def test_setting_overrides_environment(monkeypatch: pytest.MonkeyPatch, setting, variable, expected):
    monkeypatch.setenv("DBGRAINS_TRANSPORT", variable)

    assert type(create_transport(RemoteConfig(transport=setting), Health())) is expected


def test_unknown_transport_error_names_source(monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(ConfigError, match=r"remote\.transport: got 'grpc'; expected 'native' or 'grpcio'"):
        RemoteConfig(transport="grpc")  # type: ignore[arg-type]

    monkeypatch.setenv("DBGRAINS_TRANSPORT", "quic")
    with pytest.raises(ConfigError, match="DBGRAINS_TRANSPORT: got 'quic'"):
        Cluster("shop", remote=RemoteConfig())


def test_missing_grpcio_is_rejected(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "grpc", None)

    with pytest.raises(ConfigError, match="pip install"):
        create_transport(RemoteConfig(transport="grpcio"), Health())


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ({"port": -1}, "remote.port: got -1; expected 0 to 65535"),
        ({"port": "8090"}, "remote.port: got '8090'; expected 0 to 65535"),
        ({"port": 70_000}, "remote.port: got 70000; expected 0 to 65535"),
        ({"advertised_port": 70_000}, "remote.advertised_port: got 70000; expected 1 to 65535"),
        ({"advertised_port": 0}, "remote.advertised_port: got 0"),
        ({"host": ""}, "remote.host: got ''; expected a host name or an address"),
        ({"advertised_host": "a b"}, "remote.advertised_host: got 'a b'"),
        ({"advertised_host": "shop.example:8090"}, "without a port"),
        ({"frame_count_max": 20_000}, "remote.frame_count_max: got 20000; expected a whole number >= 1 and <= 16384"),
        ({"frame_wait_s": -1}, "remote.frame_wait_s: got -1; expected a number > 0"),
        ({"reconnect_min_s": 3.0}, "remote.reconnect_min_s: got 3; expected at most 1"),
    ],
)
def test_invalid_setting_is_rejected(setting: dict[str, Any], message: str):
    with pytest.raises(ConfigError, match=re.escape(message)):
        RemoteConfig(**setting)


@pytest.mark.parametrize("host", ["shop_1", "shop.example", "10.0.0.1", "::1", "[::1]", "fe80::1%eth0"])
def test_hostnames_and_ips_can_be_advertised(host: str):
    assert RemoteConfig(advertised_host=host).advertised_host == host
