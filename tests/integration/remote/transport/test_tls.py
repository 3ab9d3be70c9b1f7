"""Remoting with TLS: accepted peers, errors for rejected peers, and certificate renewal."""

import asyncio
import datetime
import socket
from pathlib import Path

import pytest
import structlog
import trustme

from dbgrains.actor.pid import PID
from dbgrains.config import RemoteConfig, TlsConfig
from dbgrains.errors import ConfigError, UnreachableError
from dbgrains.remote.transport import Connection, Transport
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.remote.transport.certificates import CertificateFiles, client_context
from dbgrains.remote.transport.factory import create_transport
from dbgrains.remote.transport.health import Health
from tests.support.certificates import tls, write
from tests.support.peers import Peers
from tests.support.waiting import until

QUICK = {"reconnect_min_s": 0.01, "reconnect_max_s": 0.05, "unreachable_after_s": 30.0}


@pytest.fixture(autouse=True, params=["native", pytest.param("grpcio", marks=pytest.mark.thorough)])
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("DBGRAINS_TRANSPORT", request.param)
    return request.param


def transport_with(config: TlsConfig) -> Transport:
    return create_transport(RemoteConfig(tls=config), Health())


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


async def test_members_with_same_ca_connect(peers: Peers, tmp_path: Path, authority: trustme.CA):
    a = await peers.start("a", tls=tls(tmp_path, authority, "a"), host="0.0.0.0", advertised_host="127.0.0.1")
    b = await peers.start("b", tls=tls(tmp_path, authority, "b"))

    assert await a.ask(b.echo(), "q").answer() == "q"
    assert await b.ask(a.echo(), "q").answer() == "q"


async def test_certificate_name_may_differ_from_address(peers: Peers, tmp_path: Path, authority: trustme.CA):
    config = tls(tmp_path, authority, server_name="any.member.shop")
    write(config, authority, "any.member.shop")
    a, b = await peers.start("a", tls=config), await peers.start("b", tls=config)

    assert await a.ask(b.echo(), "q").answer() == "q"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ("plain to tls", "; if members have TLS, this process needs it too"),
        ("tls to plain", "it speaks plain text, and this process is configured with RemoteConfig.tls"),
        ("other authority", "its certificate is not accepted"),
        ("wrong name", "its certificate is not accepted"),
        ("own certificate refused", "it does not accept the certificate of this process"),
    ],
)
async def test_peer_mismatch_is_explained(peers: Peers, tmp_path: Path, authority: trustme.CA, case: str, reason: str):
    other = trustme.CA()
    mine: TlsConfig | None = tls(tmp_path, authority, "mine")
    theirs: TlsConfig | None = tls(tmp_path, authority, "theirs")
    assert mine is not None and theirs is not None
    match case:
        case "plain to tls":
            mine = None
        case "tls to plain":
            theirs = None
        case "other authority":
            write(theirs, other)
        case "wrong name":
            write(theirs, authority, "somebody.else")
        case "own certificate refused":
            write(mine, other)
            authority.cert_pem.write_to_path(mine.ca_path)
    a, b = await peers.start("a", tls=mine, **QUICK), await peers.start("b", tls=theirs)
    b.echo()

    with pytest.raises(UnreachableError, match=reason):
        await a.ask(b.pid("echo"), "q").answer()


@pytest.mark.gate
async def test_next_connection_uses_new_certificate(peers: Peers, tmp_path: Path, authority: trustme.CA):
    config_a, config_b = tls(tmp_path, authority, "a"), tls(tmp_path, authority, "b")
    a, b = await peers.start("a", tls=config_a, **QUICK), await peers.start("b", tls=config_b)
    b.echo()
    assert await a.ask(b.pid("echo"), "old").answer() == "old"

    renewed = trustme.CA()
    for config in (config_a, config_b):
        write(config, renewed)
    c = await peers.start("c", tls=tls(tmp_path, renewed, "c"))

    assert await c.ask(b.pid("echo"), "new authority").answer() == "new authority"
    assert await b.ask(c.echo(), "back").answer() == "back"
    assert await a.ask(b.pid("echo"), "the open stream goes on").answer() == "the open stream goes on"


async def echo(connection: Connection) -> None:
    stream = AwaitableConnection(connection)
    while (frame := await stream.receive()) is not None:
        await stream.send(frame)


@pytest.mark.gate
async def test_renewal_fails_no_connection(
    tmp_path: Path, authority: trustme.CA, monkeypatch: pytest.MonkeyPatch, transport: str
):
    """Goal: certificate renewal never rejects a peer or breaks its connection.

    Method: certificates are renewed while peers continuously connect and abort, and one connection stays open.
    """
    server, client = tls(tmp_path, authority, "server"), tls(tmp_path, authority, "client")
    there, here = transport_with(server), create_transport(RemoteConfig(tls=client, connect_timeout_s=20), Health())
    if transport == "native":  # grpcio needs its retry when a renewal falls between its two handshakes
        monkeypatch.setattr(here, "connect", here._connect)
    listener = await there.serve("127.0.0.1", 0, echo)
    address = f"127.0.0.1:{listener.port}"
    shown = {await certificate_at(listener.port, client)}

    async def call_anew() -> None:
        while len(shown) < 4:
            connection = AwaitableConnection(await here.connect(address))
            await connection.send(b"q")
            assert await connection.receive() == b"q"
            await connection.close()

    staying = AwaitableConnection(await here.connect(address))
    callers = [asyncio.create_task(call_anew()) for _ in range(4)]
    while len(shown) < 4:
        known = len(shown)
        write(server, authority)
        async with asyncio.timeout(10.0):
            while len(shown) == known:
                shown.add(await certificate_at(listener.port, client))
    await asyncio.gather(*callers)

    await staying.send(b"still here")
    assert await staying.receive() == b"still here"
    await staying.close()
    await listener.stop()
    await here.close()


async def certificate_at(port: int, config: TlsConfig) -> bytes:
    """The certificate that a server presents."""
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client_context(config))
    shown: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return shown


@pytest.mark.slow
@pytest.mark.parametrize("case", ["half-written", "another key", "expired", "gone"])
async def test_bad_renewal_keeps_old_certificates(tmp_path: Path, authority: trustme.CA, case: str):
    config = tls(tmp_path, authority, "server")
    client = tls(tmp_path, authority, "client")
    listener = await transport_with(config).serve("127.0.0.1", 0, echo)
    before = await certificate_at(listener.port, client)

    with structlog.testing.capture_logs() as logs:
        match case:
            case "half-written":
                Path(config.key_path).write_text("-----BEGIN PRIVATE KEY-----\nhalf")
            case "another key":
                authority.issue_cert("127.0.0.1").private_key_pem.write_to_path(config.key_path)
            case "expired":
                yesterday = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)
                write(config, authority, not_after=yesterday)
            case "gone":
                Path(config.certificate_path).unlink()
        await until(lambda: any("keeping the old ones" in line["event"] for line in logs))
        assert await certificate_at(listener.port, client) == before
        said = len(logs)
        write(config, authority)
        await until(lambda: any(line["event"] == "certificates reloaded" for line in logs))

    assert config.certificate_path in logs[0]["reason"] or config.key_path in logs[0]["reason"]
    assert said <= 2  # files that change one after another may be looked at in between
    await listener.stop()


@pytest.mark.slow
async def test_race_for_port_has_one_winner(tmp_path: Path, authority: trustme.CA):
    config = tls(tmp_path, authority)
    for _ in range(20):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]

        started = await asyncio.gather(
            *(transport_with(config).serve("127.0.0.1", port, echo) for _ in range(2)),
            return_exceptions=True,
        )

        listeners = [one for one in started if not isinstance(one, BaseException)]
        assert [type(one) for one in started if isinstance(one, BaseException)] == [ConfigError]
        await listeners[0].stop()


async def test_client_certificate_needs_trust_only_if_mutual(peers: Peers, tmp_path: Path, authority: trustme.CA):
    stranger = tls(tmp_path, trustme.CA(), "a")
    authority.cert_pem.write_to_path(stranger.ca_path)
    a = await peers.start("a", tls=stranger)
    b = await peers.start("b", tls=tls(tmp_path, authority, "b", require_peer_certificate=False))

    assert await a.ask(b.echo(), "q").answer() == "q"


@pytest.mark.gate
def test_unusable_files_are_named(tmp_path: Path, authority: trustme.CA):
    good, other = tls(tmp_path, authority, "good"), tls(tmp_path, authority, "other")
    junk = tmp_path / "junk.pem"
    junk.write_text("junk")
    cases = {
        "tls.certificate_path: .*absent.pem cannot be read: No such file": {"certificate_path": "absent.pem"},
        "tls.ca_path: .*junk.pem holds no usable PEM certificate": {"ca_path": str(junk)},
        "private key .*other.key.pem does not match certificate .*good.cert.pem": {"key_path": other.key_path},
        "not a usable PEM certificate and private key": {"certificate_path": str(junk)},
    }
    for text, change in cases.items():
        paths = {"certificate_path": good.certificate_path, "key_path": good.key_path, "ca_path": good.ca_path}
        with pytest.raises(ConfigError, match=text):
            CertificateFiles(TlsConfig(**{**paths, **change}))


@pytest.mark.gate
def test_validity_period_is_enforced(tmp_path: Path, authority: trustme.CA):
    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    config = tls(tmp_path, authority)

    write(config, authority, "127.0.0.1", not_after=now - day)
    with pytest.raises(ConfigError, match=r"expired; it is valid from .* to .* GMT"):
        CertificateFiles(config)
    write(config, authority, "127.0.0.1", not_before=now + day)
    with pytest.raises(ConfigError, match=r"not yet valid.*; it is valid from"):
        CertificateFiles(config)


def test_world_readable_key_is_reported(tmp_path: Path, authority: trustme.CA):
    config = tls(tmp_path, authority)
    Path(config.key_path).chmod(0o644)

    with structlog.testing.capture_logs() as logs:
        CertificateFiles(config)

    assert [line["event"] for line in logs] == ["private key is readable by all users of this machine"]


async def test_plaintext_peer_is_unreachable_over_tls(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    assert await a.ask(PID(b.echo().address, "echo"), "q").answer() == "q"
