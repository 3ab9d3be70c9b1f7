"""The exit code after a failure to listen."""

import socket

import pytest

from dbgrains import ConfigError
from dbgrains.cluster.dedicated_member import code_of_failed_start
from dbgrains.remote.transport.binding import bind


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (socket.gaierror(socket.EAI_AGAIN, "try again"), 69),
        (TimeoutError(), 69),
        (socket.gaierror(socket.EAI_NONAME, "unknown"), 78),
    ],
)
async def test_resolver_outage_is_transient(monkeypatch, error, code):
    def resolve(*_, **__):
        raise error

    monkeypatch.setattr(socket, "getaddrinfo", resolve)

    with pytest.raises(ConfigError, match="cannot bind") as raised:
        await bind("member.invalid", 0)

    assert code_of_failed_start(raised.value) == code
