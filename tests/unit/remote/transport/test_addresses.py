"""Parsing addresses, and recognizing loopback hosts."""

import pytest

from dbgrains.actor.pid import PID
from dbgrains.errors import ConfigError, UnreachableError
from dbgrains.remote.transport import addresses
from tests.support.peers import Peers


@pytest.mark.parametrize(
    ("address", "parts"),
    [("h:1", ("h", 1)), ("127.0.0.1:65535", ("127.0.0.1", 65535)), ("[::1]:80", ("::1", 80)), ("h:0", ("h", 0))],
)
def test_address_is_host_and_port(address: str, parts: tuple[str, int]):
    assert addresses.split(address) == parts
    assert addresses.join(*parts) == address


@pytest.mark.parametrize("address", ["", "h", "h:", ":1", "h:x", "h:70000", "h:-1", "h:1 ", "h:²", "::1:80"])
def test_invalid_address_is_rejected(address: str):
    with pytest.raises(ConfigError, match="address: got"):
        addresses.split(address)


@pytest.mark.parametrize("address", ["nonsense", "h:x", "::1:80", "h:70000"])
async def test_pid_with_invalid_address_is_unreachable(peers: Peers, address: str):
    a = await peers.start("a")

    with pytest.raises(UnreachableError, match="address"):
        await a.ask(PID(address, "x"), "q").answer()


@pytest.mark.parametrize(
    ("host", "loopback"),
    [("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("[::1]", True), ("localhost", True),
     ("0.0.0.0", False), ("::", False), ("10.0.0.1", False), ("shop.example", False)],
)  # fmt: skip
def test_loopback_detection(host: str, loopback: bool):
    assert addresses.is_loopback(host) is loopback
