"""CA certificates without the extensions that Python requires by default."""

import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from dbgrains import ConsulProvider, KubernetesProvider, RedisProvider
from dbgrains.backends.discovery.consul import ConsulTls
from dbgrains.backends.redis.client.url_options import RedisTls
from dbgrains.config import TlsConfig
from dbgrains.interfaces.plugins import ClusterProvider
from dbgrains.testing.conformance.cluster_provider import ProviderScene
from dbgrains.testing.fake_consul import FakeConsul
from dbgrains.testing.redis_server import DebianRedis
from tests.conformance.support.provider_factories import FakeServerFactory
from tests.support.certificates import files_in, write_without_key_identifiers
from tests.support.fake_kubernetes import FakeKubernetes
from tests.support.redis_servers import needs_redis


def server_context(files: TlsConfig) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate_path, files.key_path)
    return context


@asynccontextmanager
async def consul(files: TlsConfig) -> AsyncIterator[ClusterProvider]:
    async with FakeConsul(tls=server_context(files)) as server:
        yield ConsulProvider(server.url, tls=ConsulTls(ca_path=files.ca_path))


@asynccontextmanager
async def kubernetes(files: TlsConfig) -> AsyncIterator[ClusterProvider]:
    async with FakeKubernetes(Path(files.ca_path).parent, tls=server_context(files)) as server:
        token = Path(files.ca_path).parent / "token"
        yield KubernetesProvider(server.url, namespace="default", token_path=token, ca_path=files.ca_path)


@asynccontextmanager
async def redis(files: TlsConfig) -> AsyncIterator[ClusterProvider]:
    with DebianRedis(tls=(files.certificate_path, files.key_path, files.ca_path)) as server:
        yield RedisProvider(f"rediss://localhost:{server.port}", tls=RedisTls(ca_path=files.ca_path))


@pytest.mark.parametrize("registry", [consul, kubernetes, pytest.param(redis, marks=needs_redis)])
async def test_ca_without_key_identifiers_is_accepted(
    registry: Callable[[TlsConfig], Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    files = files_in(tmp_path)
    write_without_key_identifiers(files)
    default = ssl.create_default_context

    def as_in_python_3_13(*arguments: Any, **options: Any) -> ssl.SSLContext:
        context = default(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    async with registry(files) as provider:
        scene = ProviderScene(FakeServerFactory(None))

        await scene.start(member := scene.services("a"), provider)

        assert member.seen == ["a"]
        await scene.close()
