"""Behavior of members when Consul, a proxy in front of it, or a member fails."""

import asyncio
import base64
import json
import socket
import ssl
from collections.abc import AsyncIterator
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import TestServer
from structlog.testing import capture_logs

from dbgrains import Cluster, ClusterConfig, PartitionIdentityLookup, RemoteConfig
from dbgrains.backends.discovery.consul import ConsulProvider, ConsulTls
from dbgrains.cluster.dedicated_member import code_of_failed_start, serve
from dbgrains.errors import (
    AlreadyStartedError,
    ConfigError,
    StorageAuthError,
    StorageConfigError,
    StorageError,
    StorageUnavailableError,
)
from dbgrains.testing.conformance.cluster_provider import LEASE, ProviderScene, RecordingServices
from dbgrains.testing.conformance.ordered_provider import ids
from dbgrains.testing.fake_consul import FakeConsul
from dbgrains.testing.fake_server import Trouble
from dbgrains.testing.waiting import until
from tests.conformance.support.provider_factories import FakeServerFactory

pytestmark = pytest.mark.thorough

TTL_S = LEASE.ttl_s


@pytest.fixture
async def consul() -> AsyncIterator[FakeConsul]:
    async with FakeConsul() as consul:
        yield consul


@pytest.fixture
async def scene(consul: FakeConsul) -> AsyncIterator[ProviderScene]:
    scene = ProviderScene(FakeServerFactory(consul))
    yield scene
    consul.trouble = ""
    await scene.close()


async def three(scene: ProviderScene) -> tuple[RecordingServices, RecordingServices, RecordingServices]:
    """Two members and a client that have discovered each other."""
    a, b, client = await scene.join("a"), await scene.join("b"), await scene.join("client", is_client=True)
    await until(lambda: a.seen == b.seen == client.seen == ["a", "b"])
    await until(lambda: a.view.number and a.view.tag == b.view.tag)
    return a, b, client


def never_lost(*everybody: RecordingServices) -> bool:
    """Whether no view ever dropped a member after listing it."""
    sizes = [[len(report) for report in one.reports] for one in everybody]
    return all(sorted(one) == one for one in sizes) and not any(one.losses for one in everybody)


async def test_cancelled_stop_disconnects(scene: ProviderScene):
    provider = await scene.start(scene.services("a"))

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await provider.stop(graceful=True)

    with pytest.raises(StorageUnavailableError, match="the connection is closed"):
        await provider.registry.read()


@pytest.mark.parametrize("trouble", ["silent", "failing", "read-only", "proxy"])
async def test_outage_preserves_member_list(scene: ProviderScene, consul: FakeConsul, trouble: Trouble):
    a, b, client = await three(scene)

    with capture_logs() as logs:
        consul.trouble = trouble
        await until(lambda: a.registration is not None and not a.registration.is_open)
        await asyncio.sleep(TTL_S)
        consul.trouble = ""
        await until(lambda: a.registration is not None and a.registration.is_open)
    await asyncio.sleep(TTL_S)

    assert never_lost(a, b, client)
    noticed = {line["member"] for line in logs if line["event"].startswith("member list not refreshed")}
    assert noticed >= {a.member.id, b.member.id}


async def test_members_reregister_after_data_loss(scene: ProviderScene, consul: FakeConsul):
    a, b, client = await three(scene)
    before = a.view.number

    for _ in range(3):
        consul.entries.clear()
        await asyncio.sleep(TTL_S * 0.6)

    late = await scene.join("late")
    await until(lambda: late.seen == ["a", "b", "late"])
    await until(lambda: ids(a) == {"a", "b", "late"} and a.view.number > before)
    assert never_lost(a, b, client)


async def test_members_survive_restored_backup(scene: ProviderScene, consul: FakeConsul):
    a, b, client = await three(scene)
    backup, before = deepcopy(consul.entries), a.view.number
    c = await scene.join("c")
    await until(lambda: ids(a) == ids(b) == ids(c) == {"a", "b", "c"})

    consul.entries.clear()
    consul.entries.update(backup)

    await until(lambda: ids(a) == ids(b) == ids(c) == {"a", "b", "c"} and a.view.tag == b.view.tag == c.view.tag)
    await until(lambda: a.view.number > before)
    assert never_lost(a, b, c, client)


async def test_dead_member_expires_after_data_loss(scene: ProviderScene, consul: FakeConsul):
    a, b, client = await three(scene)
    await scene.leave(b, graceful=False)

    consul.entries.clear()

    await until(lambda: a.seen == client.seen == ["a"])
    assert a.losses == []


async def test_newer_member_permanently_wins_address(scene: ProviderScene):
    older = scene.services("older")
    provider = await scene.start(older)
    other = await scene.join("other")
    newer = await scene.join("newer", address=older.member.address)
    await until(lambda: bool(older.losses))
    assert newer.member.id in older.losses[0]
    await until(lambda: other.seen == newer.seen == ["newer", "other"])
    await provider.stop(graceful=False)

    with pytest.raises(ConfigError, match=r"advertised by member newer\..* alive.*advertised_host"):
        await provider.start(scene.services("older", address=older.member.address))
    await scene.leave(newer)

    await scene.start(scene.services("older", address=older.member.address), provider)
    await until(lambda: other.seen == ["older", "other"])


async def test_duplicate_member_id_is_rejected(scene: ProviderScene):
    first, copy = await scene.join("a"), scene.services("a")
    copy.member = replace(copy.member, id=first.member.id)

    with pytest.raises(ConfigError, match="another process is registered as a"):
        await scene.start(copy)
    await asyncio.sleep(TTL_S)

    assert first.seen == ["a"]
    assert first.losses == []


async def test_race_for_address_has_one_winner(scene: ProviderScene):
    everybody = await asyncio.gather(*(scene.join(f"m{n}", address="127.0.0.1:7999") for n in range(5)))

    await until(lambda: sum(not one.losses for one in everybody) == 1)
    await asyncio.sleep(2 * LEASE.renew_interval_s)

    [stays] = [one for one in everybody if not one.losses]
    assert len(stays.seen) == 1


async def test_corrupt_entry_is_skipped_and_reported_once(scene: ProviderScene, consul: FakeConsul):
    a, b, client = await three(scene)

    with capture_logs() as logs:
        key = f"dbgrains/{scene.cluster}/members/x.1"
        consul.entries[key] = {"Key": key, "Value": "bm90IGpzb24=", "ModifyIndex": 3}
        await until(lambda: len(logs) >= 3)
        await asyncio.sleep(2 * LEASE.renew_interval_s)

    assert [(line["event"], line["row"]) for line in logs] == [("a row of the member list is not readable", "x.1")] * 3
    assert a.seen == b.seen == client.seen == ["a", "b"]


async def test_client_sees_last_member_leave(scene: ProviderScene):
    a, client = await scene.join("a"), await scene.join("client", is_client=True)
    await until(lambda: ids(client) == {"a"})

    await scene.leave(a)

    await until(lambda: client.seen == [])


async def test_provider_serves_one_cluster(scene: ProviderScene):
    provider = await scene.start(scene.services("a"))

    with pytest.raises(AlreadyStartedError):
        await provider.start(scene.services("b"))


async def test_silent_agent_fails_start_but_not_shutdown(scene: ProviderScene, consul: FakeConsul):
    provider = await scene.start(scene.services("a"))
    consul.trouble = "silent"

    with capture_logs() as logs:
        async with asyncio.timeout(5):
            await provider.stop(graceful=True)
    with pytest.raises(StorageUnavailableError, match=r"/v1/kv/.*no answer within.*attempt 3/3"):
        await ConsulProvider(consul.url).start(scene.services("b"))

    assert "failed to deregister" in logs[-1]["event"]


async def test_start_tolerates_starting_agent(scene: ProviderScene, consul: FakeConsul):
    consul.trouble = "failing"
    asyncio.get_running_loop().call_later(0.1, setattr, consul, "trouble", "")

    a = await scene.join("a")

    assert a.seen == ["a"]


async def test_rejections_are_explained_without_token():
    async with FakeConsul(tokens={"s3cret-writer": "write", "s3cret-reader": "read"}) as consul:
        scene = ProviderScene(FakeServerFactory(consul))
        cases: list[tuple[ConsulProvider, type[Exception], str]] = [
            (
                ConsulProvider(consul.url, token="s3cret-wrong"),
                StorageAuthError,
                "does not know the token: ACL not found",
            ),
            (ConsulProvider(consul.url), StorageConfigError, 'members/" { policy = "write" }'),
            (ConsulProvider(consul.url, token="s3cret-reader"), StorageConfigError, "CONSUL_HTTP_TOKEN"),
            (ConsulProvider(consul.url, token="s3cret-writer", datacenter="x"), StorageConfigError, "datacenter 'x'"),
        ]
        for provider, kind, text in cases:
            with pytest.raises(kind) as caught:
                await provider.start(scene.services("a"))
            assert text in str(caught.value)
            assert consul.url in str(caught.value)
            assert "s3cret" not in f"{caught.value!r} {provider!r}"

        reader = scene.services("client", is_client=True)
        await scene.start(reader, ConsulProvider(consul.url, token=lambda: "s3cret-reader"))
        await scene.start(scene.services("a"), ConsulProvider(consul.url, token="s3cret-writer", datacenter="dc1"))
        await until(lambda: reader.seen == ["a"])
        await scene.close()


async def test_proxy_response_is_reported_at_startup(scene: ProviderScene, consul: FakeConsul):
    consul.trouble = "proxy"

    with pytest.raises(StorageConfigError, match=r"Please log in.*not a response of this API.*proxy"):
        await ConsulProvider(consul.url).start(scene.services("a"))


async def test_proxy_404_is_not_empty_list(scene: ProviderScene):
    async with TestServer(web.Application()) as proxy:
        with pytest.raises(StorageConfigError, match=r"status 404.*not a response of this API.*proxy"):
            await scene.start(scene.services("client", is_client=True), ConsulProvider(str(proxy.make_url(""))))


async def test_https_requires_trusted_ca(tmp_path: Path):
    authority, other = trustme.CA(), trustme.CA()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    for name, one in (("right", authority), ("wrong", other)):
        one.cert_pem.write_to_path(tmp_path / name)
    async with FakeConsul(tls=server) as consul:
        scene = ProviderScene(FakeServerFactory(consul))

        with pytest.raises(StorageConfigError, match="certificate is not trusted"):
            await ConsulProvider(consul.url, tls=ConsulTls(ca_path=str(tmp_path / "wrong"))).start(scene.services("a"))
        with pytest.raises(StorageConfigError, match=r"missing\.pem"):
            await ConsulProvider(consul.url, tls=ConsulTls(ca_path="missing.pem")).start(scene.services("a"))
        a = scene.services("a")
        await scene.start(a, ConsulProvider(consul.url, tls=ConsulTls(ca_path=str(tmp_path / "right"))))

        assert a.seen == ["a"]
        await scene.close()


@pytest.mark.parametrize("scheme", ["", "http://"])
async def test_consul_environment_variables_suffice(scheme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """With two tokens, the file takes precedence. A request for TLS is never ignored."""
    authority, server = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("server.dc1.consul").configure_cert(server)
    (tmp_path / "authorities").mkdir()
    trustme.CA().cert_pem.write_to_path(tmp_path / "authorities" / "a.pem")
    authority.cert_pem.write_to_path(tmp_path / "authorities" / "b.pem")
    (tmp_path / "token").write_text("t0ken\n")
    async with FakeConsul(tokens={"t0ken": "write"}, tls=server) as consul:
        for name, value in {
            "HTTP_ADDR": scheme + consul.url.removeprefix("https://"),
            "HTTP_SSL": "true",
            "CAPATH": str(tmp_path / "authorities"),
            "TLS_SERVER_NAME": "server.dc1.consul",
            "HTTP_TOKEN": "another",
            "HTTP_TOKEN_FILE": str(tmp_path / "token"),
        }.items():
            monkeypatch.setenv(f"CONSUL_{name}", value)
        scene = ProviderScene(FakeServerFactory(consul))
        a = scene.services("a")

        await scene.start(a, ConsulProvider())

        assert a.seen == ["a"]
        await scene.close()


async def test_exit_code_shows_whether_to_retry():
    """78: not as it is configured; 69: later."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))  # and not listening: connections are refused
        async with FakeConsul(tokens={}) as consul:
            for url, code, text in (
                (consul.url, 78, "does not know the token"),
                (f"http://127.0.0.1:{held.getsockname()[1]}", 69, "Cannot connect"),
            ):
                cluster = Cluster(
                    name="shop",
                    provider=ConsulProvider(url, token="s3cret"),
                    lookup=PartitionIdentityLookup(),
                    remote=RemoteConfig.bind_to_localhost(),
                    config=ClusterConfig.for_tests(),
                )
                with capture_logs() as logs, pytest.raises(StorageError, match=text) as caught:
                    await serve(cluster)

                assert code_of_failed_start(caught.value) == code
                assert "s3cret" not in f"{caught.value!r} {logs}"


async def test_entries_are_small_readable_json(scene: ProviderScene, consul: FakeConsul):
    a = await scene.join("a")

    row = consul.entries[f"dbgrains/{scene.cluster}/members/{a.member.id}"]
    found = json.loads(base64.b64decode(row["Value"]))
    assert found["member"] == {"address": a.member.address, "kinds": ["k"], "labels": {}}
