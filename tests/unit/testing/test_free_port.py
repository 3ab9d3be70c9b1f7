"""`free_port` returns ports on which a server can be restarted."""

import random
import socket
from pathlib import Path

import pytest

from dbgrains.testing.redis_server import free_port

RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def test_port_is_bindable():
    with socket.socket() as server:
        server.bind(("127.0.0.1", free_port()))
        server.listen()


@pytest.mark.skipif(not RANGE.exists(), reason="only Linux tells which ports it gives to connections")
def test_port_is_not_ephemeral():
    first = int(RANGE.read_text().split()[0])

    assert all(free_port() < first for _ in range(50))


def test_same_seed_gives_different_ports():
    drawn = []
    for _ in range(2):
        random.seed(1)
        drawn.append([free_port() for _ in range(5)])

    assert drawn[0] != drawn[1]
