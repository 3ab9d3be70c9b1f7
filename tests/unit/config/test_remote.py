"""Choosing the transport."""

from __future__ import annotations

import sys

import pytest
from structlog.testing import capture_logs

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


def test_missing_grpcio_uses_built_in_transport(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "grpc", None)

    with capture_logs() as logs:
        transport = create_transport(RemoteConfig(transport="grpcio"), Health())

    assert type(transport) is Http2Transport
    assert [(line["log_level"], line["remedy"]) for line in logs] == [("warning", "pip install 'dbgrains[grpc]'")]
